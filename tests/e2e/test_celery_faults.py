"""Real Celery workers with a faulty link, a faulty application or another release. `TEST_CELERY_RELEASE=COMMIT` runs earlier workers."""

import signal

import pytest
from celery import chain, group

from sdk.conformance.proxy import Effect
from tests.harness.celery_proxy import running_proxy
from tests.harness.celery_workers import WAIT_S, Shop, broker_url, frozen, get, jobs_of, wait_for, wait_for_job
from tests.harness.process import NodeProcess
from tests.harness.releases import RELEASES
from wheelsched.client import Client
from wheelsched.core.names import valid_name


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


@pytest.fixture
def proxy(node):
    with running_proxy(node.url) as proxy:
        yield proxy


@pytest.fixture
def shop(node, proxy, tmp_path):
    with Shop(broker_url(node.url), tmp_path, worker_proc_alive_timeout=WAIT_S) as shop:
        yield shop


def final_job(client, result):
    return wait_for(lambda: next((job for job in jobs_of(client, result) if job.is_final), None), "a finished job")


class TestOneSlot:
    """These tests share a worker with one thread, so each task starts only after the worker has dealt with the earlier ones."""

    @pytest.fixture(scope="class")
    @classmethod
    def node(cls, tmp_path_factory):
        node = NodeProcess(tmp_path_factory.mktemp("celery") / "node")
        node.start()
        yield node
        node.kill()

    @pytest.fixture(scope="class")
    @classmethod
    def proxy(cls, node):
        with running_proxy(node.url) as proxy:
            yield proxy

    @pytest.fixture(scope="class")
    @classmethod
    def shop(cls, node, proxy):
        with Shop(broker_url(node.url), node.data_dir.parent, broker_transport_options={"lease_s": 6}) as shop:
            shop.start_worker("-E", pool="threads", concurrency=1, url=proxy.url)
            yield shop

    @pytest.mark.parametrize("task", ["hold", "hold_late"])
    def test_an_outcome_is_sent_again_after_a_proxys_500(self, shop, client, proxy, task):
        fault = proxy.inject("complete", Effect.REJECT_500)
        shop.let_go(task)
        job = final_job(client, shop.send(task, task))
        assert (fault.call.status, job.status, shop.runs()[task]) == (500, "SUCCEEDED", 1)

    @pytest.mark.parametrize(("task", "kind"), [("hold", "acknowledge"), ("hold_late", "heartbeat")])
    def test_a_prefetched_task_does_not_start_after_a_409(self, shop, client, proxy, task, kind):
        busy, lost = f"busy until {kind}", f"lost at {kind}"
        shop.let_go(lost)
        shop.send("hold", busy)
        shop.wait_for_runs(busy)
        result = shop.send(task, lost)
        wait_for(lambda: result.id in shop.log(), "the prefetched task")
        claimed = [job for claim in proxy.find("claim") for job in claim.reply.get("jobs", ())]
        token = claimed[-1]["lease_token"]
        client.release(token, delay_s=3_600)
        if kind == "heartbeat":  # The worker has read the 409 by the time that it sends its next request.
            refused = wait_for(lambda: [call for call in proxy.find(kind, token) if call.status == 409])[0]
            wait_for(lambda: proxy.find(kind)[-1].received_at_s > refused.answered_at_s + 1)
        shop.let_go(busy)
        assert final_job(client, shop.send("add", 1, 2)).status == "SUCCEEDED"
        assert not shop.runs()[lost]

    @pytest.mark.parametrize(
        ("task", "ending", "mistake"),
        [("traced", "return", "on_success"), ("traced_with_throws_list", "retry", None), ("traced", "return", "on_accepted")],
    )
    def test_a_mistake_in_the_application_loses_neither_the_outcome_nor_the_slot(self, shop, client, task, ending, mistake):
        assert final_job(client, shop.send(task, ending, mistake, 0)).status == "SUCCEEDED"
        assert get(shop.send("add", 1, 2)) == 3

    @pytest.mark.parametrize("lost_count", [12, pytest.param(40, marks=pytest.mark.soak)])
    def test_a_chain_outlasts_an_outage_and_runs_each_task_once(self, shop, client, proxy, lost_count):
        names, losses = [f"{step} {lost_count}" for step in "abc"], iter([Effect.LOSE_RESPONSE] * lost_count)
        proxy.choose = lambda call: next(losses, None) if "job_key" in call.fields else None
        get(chain([shop.app.tasks["nap"].si(name, 0) for name in names], app=shop.app).delay())
        assert get(shop.send("add", 1, 2)) == 3
        assert [shop.runs()[name] for name in names] == [1, 1, 1]

    def test_revocations_do_not_use_up_a_queues_rate(self, shop, client):
        client.queues.set(valid_name("build:default"), rate_per_s=0.001, rate_burst=1)
        revoked = [shop.send("add", 1, 2, countdown=86_400, queue="build:default").id for _ in range(3)]
        shop.app.control.revoke(revoked)
        shop.wait_for_runs(*(f"revoked {task_id}" for task_id in revoked))
        assert get(shop.send("add", 1, 2, queue="build:default")) == 3


def test_a_worker_that_was_stopped_during_a_claim_does_not_repeat_a_finished_task(node, client, proxy, tmp_path):
    with Shop(broker_url(node.url), tmp_path, broker_transport_options={"lease_s": 2}) as shop:
        worker = shop.start_worker(concurrency=1, url=proxy.url)
        wait_for(lambda: proxy.find("claim"))
        with frozen(worker.send_signal):
            result = shop.send("block", "finished", 0)
            wait_for(lambda: client.jobs.attempts(jobs_of(client, result)[0].job_id))
            (job,) = client.claim("celery", wait_s=60)
            client.complete(job.lease_token)
        assert final_job(client, shop.send("block", "next", 0)).status == "SUCCEEDED"
        assert not shop.runs()["finished"]


def test_outcomes_do_not_wait_for_the_release_of_prefetched_tasks(shop, client, proxy):
    worker = shop.start_worker(concurrency=1, url=proxy.url)
    running = shop.send("hold_late", "running")
    shop.wait_for_runs("running")
    prefetched = [shop.send("mark", "prefetched") for _ in range(3)]
    wait_for(lambda: all(result.id in shop.log() for result in prefetched))
    proxy.choose = lambda call: Effect.DELAY_RESPONSE if call.kind == "release" else None
    worker.terminate()
    wait_for(lambda: proxy.find("release"))
    shop.let_go("running")
    wait_for_job(client, running, "SUCCEEDED")
    proxy.send_delayed_responses()
    assert worker.wait(WAIT_S) == 0
    assert [jobs_of(client, result)[0].status for result in prefetched] == ["QUEUED"] * 3


def test_a_cold_shutdown_returns_a_task_that_was_waiting_for_a_new_process(shop, client, proxy):
    worker = shop.start_worker("--max-tasks-per-child", "1", concurrency=1, url=proxy.url)
    shop.send("hold", "first")
    shop.wait_for_runs("first")
    result = shop.send("mark", "second")
    (shop.folder / "slow-init").touch()
    shop.let_go("first")
    shop.wait_for_runs("init")
    wait_for(lambda: sum(call.status == 200 for call in proxy.find("acknowledge")) == 2)
    shop.app.control.ping(timeout=WAIT_S, limit=1)  # This gives the worker time to pass the task to its pool.
    worker.send_signal(signal.SIGQUIT)
    wait_for(lambda: "Ctrl+C" in shop.log() or "Cold shutdown" in shop.log())
    shop.let_go("init")
    worker.wait(WAIT_S)
    assert wait_for(lambda: {job.status for job in jobs_of(client, result)} - {"RUNNING", "RETRYING"}) == {"QUEUED"}
    assert not shop.runs()["second"]


@pytest.mark.parametrize("task", ["hold", "hold_late"])
def test_a_warm_shutdown_returns_a_task_that_no_thread_had_picked_up(shop, client, task):
    shop.settings["worker_pool"] = "tests.support.celery_app:StalledThreads"
    worker = shop.start_worker(concurrency=1)
    shop.let_go("waiting")
    result = shop.send(task, "waiting")
    wait_for((shop.folder / "submitted").exists)
    final_job(client, shop.app.send_task("unknown"))  # Until its next report, the sender's last batch refers to the task.
    worker.terminate()
    assert worker.wait(WAIT_S) == 0 and not shop.runs()["waiting"]
    shop.start_worker(pool="threads")
    job = final_job(client, result)
    assert (job.status, job.attempt, shop.runs()["waiting"]) == ("SUCCEEDED", 1, 1)


@pytest.mark.parametrize("pool", ["solo", pytest.param("threads", marks=pytest.mark.soak)])
def test_a_task_that_has_returned_is_recorded_before_the_next_can_crash_the_worker(shop, client, proxy, pool):
    worker = shop.start_worker(pool=pool, concurrency=1, url=proxy.url)
    assert final_job(client, shop.send("add", 1, 2)).status == "SUCCEEDED"
    first = shop.send("hold_late", "first")
    shop.wait_for_runs("first")
    wait_for_job(client, shop.send("die_late", "crash"), "RUNNING")
    proxy.delay_s = 0.2
    shop.let_go("first")
    worker.wait(WAIT_S)
    assert jobs_of(client, first)[0].status == "SUCCEEDED"


@pytest.mark.parametrize("has_started", [False, True])
def test_a_cold_shutdown_of_the_solo_pool_returns_an_acks_late_task(shop, client, proxy, has_started):
    worker = shop.start_worker(pool="solo", concurrency=1, url=proxy.url)
    for task, mistake in (("traced", "on_failure"), ("traced_with_throws_list", None)):  # The worker must survive these mistakes.
        assert final_job(client, shop.send(task, "raise", mistake, 0)).status == "DEAD"
    shop.send("hold_late", "first")
    shop.wait_for_runs("first")
    second = shop.send("traced_late", "return", None, None, task_id="second")
    wait_for_job(client, second, "RUNNING")
    proxy.delay_s = 0 if has_started else 1  # The second task waits for the first one's outcome.
    shop.let_go("first")
    shop.wait_for_runs("start second.0" if has_started else "on_accepted second.0")
    worker.send_signal(signal.SIGQUIT)
    worker.wait(WAIT_S)
    assert wait_for(lambda: {job.status for job in jobs_of(client, second)} - {"RUNNING", "RETRYING"}) == {"QUEUED"}


def test_a_worker_of_the_last_release_runs_each_task_once(make_node, tmp_path):
    node = make_node()
    with Shop(broker_url(node.start()), tmp_path, release=RELEASES[-1]) as shop, Client(node.url) as client:
        names = [f"t{number}" for number in range(30)]
        group([shop.app.tasks["mark"].s(name) for name in names], app=shop.app).delay()
        shop.start_worker()
        wait_for(lambda: len(client.jobs.list(queue="celery", status="SUCCEEDED").items) == len(names))
        assert get(shop.send("flaky")) == "third time"
        assert final_job(client, shop.send("fail", 1)).last_error["type"] == "ValueError"
        assert [shop.runs()[name] for name in names] == [1] * len(names)
