"""Workers run, stop and reload on this platform."""

import time
from contextlib import ExitStack

import pytest

from tests.platforms.laptop import TEXT, Laptop, kill, pids_under, wait_gone
from wheelsched.worker.app import SAME_SIGNAL_S

pytestmark = [pytest.mark.slow, pytest.mark.soak]

KINDS = ("thread", "coroutine", "process")
ON_SELECTOR_LOOP = """
if sys.platform == "win32":
    asyncio.set_event_loop_policy(asyncio.WindowsSelectorEventLoopPolicy())

@app.task("loop")
async def is_on_selector_loop(job):
    return isinstance(asyncio.get_running_loop(), asyncio.SelectorEventLoop)
"""


@pytest.fixture(scope="module")
def node_url(tmp_path_factory):
    with ExitStack() as stack:
        host = Laptop(tmp_path_factory.mktemp("node"), stack)
        node = host.start_node("--memory")
        yield host.url
        assert "Traceback" not in node.output


@pytest.fixture(autouse=True)
def connect_to_idle_node(laptop, node_url):
    laptop.connect(node_url)
    for job in laptop.client.jobs.list():
        if job.status in ("QUEUED", "RUNNING", "RETRYING"):
            laptop.client.jobs.cancel(job.job_id)


@pytest.mark.parametrize("options", [(), ("--reload",)], ids=["plain", "reload"])
def test_ctrl_c_lets_running_jobs_finish_and_leaves_no_process(laptop, options):
    worker = laptop.start_worker(*options)
    jobs = [laptop.client.jobs.create(kind, TEXT) for kind in KINDS]
    pids = {laptop.wait_started(kind) for kind in KINDS} | pids_under(worker.process.pid)
    worker.press_ctrl_c()
    worker.wait_output("worker_stopping")
    laptop.let_handlers_finish()
    assert worker.wait_exit() == 0
    wait_gone(pids)
    assert [laptop.wait_succeeded(job.job_id).attempt for job in jobs] == [1, 1, 1]
    assert "Traceback" not in worker.output


@pytest.mark.parametrize("options", [(), ("--reload",)], ids=["plain", "reload"])
def test_another_ctrl_c_ends_the_worker_at_once(laptop, options):
    worker = laptop.start_worker(*options, grace_s=600)
    laptop.client.jobs.create("process")
    pids = {laptop.wait_started("process")} | pids_under(worker.process.pid)
    worker.press_ctrl_c()
    worker.wait_output("worker_stopping")
    time.sleep(SAME_SIGNAL_S)  # The worker takes a quicker repeat for a copy of the first signal.
    worker.press_ctrl_c()
    worker.wait_exit()
    wait_gone(pids)


def test_redirected_output_and_logs_keep_polish_and_chinese_text(laptop):
    laptop.let_handlers_finish()
    worker = laptop.start_worker()
    for kind in KINDS:
        assert laptop.wait_succeeded(laptop.client.jobs.create(kind, TEXT).job_id).result == TEXT
        assert f"{kind} printed {TEXT}" in worker.output
        assert f"{kind} logged {TEXT}" in worker.output


def test_a_killed_workers_jobs_run_again_and_its_pool_exits(laptop):
    laptop.start_worker(lease_s=10)
    jobs = [laptop.client.jobs.create(kind) for kind in ("thread", "process")]
    pool_pid = laptop.wait_started("process")
    kill(laptop.wait_started("thread"))
    wait_gone([pool_pid])
    laptop.let_handlers_finish()
    laptop.start_worker()
    assert [laptop.wait_succeeded(job.job_id).attempt for job in jobs] == [2, 2]


def test_a_reload_waits_for_the_running_job_and_the_worker_ends_with_its_supervisor(laptop):
    supervisor = laptop.start_worker("--reload")
    running = laptop.client.jobs.create("thread")
    laptop.wait_started("thread")
    source = laptop.folder / "handlers.py"
    source.write_text(source.read_text().replace('"first"', '"second"'))
    supervisor.wait_output("worker_stopping")
    laptop.let_handlers_finish()
    assert laptop.wait_succeeded(running.job_id).attempt == 1
    assert laptop.wait_succeeded(laptop.client.jobs.create("version").job_id).result == "second"
    pids = pids_under(supervisor.process.pid)
    supervisor.process.kill()
    wait_gone(pids)


def test_a_soft_timeout_interrupts_a_sleeping_process(laptop):
    laptop.let_handlers_finish()
    laptop.start_worker()
    laptop.wait_succeeded(laptop.client.jobs.create("process").job_id)  # This starts the pool.
    assert laptop.wait_succeeded(laptop.client.jobs.create("soft", timeout_s=600).job_id).result == "interrupted"


@pytest.mark.parametrize("queue", ["process", "program"])
def test_a_cancellation_ends_the_jobs_process(laptop, queue):
    laptop.start_worker(lease_s=10)
    job = laptop.client.jobs.create(queue)
    pid = laptop.wait_started(queue)
    laptop.client.jobs.cancel(job.job_id)
    wait_gone([pid])


def test_a_worker_runs_on_the_selector_loop(laptop):
    laptop.let_handlers_finish()
    with (laptop.folder / "handlers.py").open("a") as source:
        source.write(ON_SELECTOR_LOOP)
    worker = laptop.start_worker()
    assert laptop.wait_succeeded(laptop.client.jobs.create("loop").job_id).result is True
    for kind in KINDS:
        assert laptop.wait_succeeded(laptop.client.jobs.create(kind, 7).job_id).result == 7
    worker.press_ctrl_c()
    assert worker.wait_exit() == 0
