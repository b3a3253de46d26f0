"""The Celery transport without a worker: what it stores, how it routes, and what it rejects."""

import contextvars
import json
import socket
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from queue import Empty
from types import SimpleNamespace

import kombu
import kombu.pools
import pytest
from celery import Celery, group, signals
from celery.exceptions import ImproperlyConfigured, SoftTimeLimitExceeded
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError

from tests.harness.celery_workers import broker_url, wait_for
from tests.harness.links import free_ports
from tests.harness.process import NodeProcess
from wheelsched.celery import UnsupportedFeature, compatibility
from wheelsched.celery.broker import Broker
from wheelsched.celery.messages import from_job, from_payload
from wheelsched.celery.publishing import BrokerUnavailable, OutgoingJob
from wheelsched.celery.revocation import StoredRevocations
from wheelsched.celery.routing import channel_of
from wheelsched.client import Client, transport
from wheelsched.client.blocking_transport import BlockingTransport
from wheelsched.core.errors import OutcomeUnknown, QuotaExceeded, Unauthenticated
from wheelsched.core.limits import TIMEOUT_S_MAX

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("celery-transport")]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = NodeProcess(tmp_path_factory.mktemp("celery") / "node", command=("dev", "--memory", "--port", "0"))
    node.start()
    yield node
    node.kill()


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


@pytest.fixture
def app(node, request):
    with Celery("test", broker=broker_url(node.url)) as app:
        app.conf.task_default_queue = f"q{abs(hash(request.node.name))}"
        yield app
    kombu.pools.reset()  # Otherwise the next test's application would share these connections, and what they know of this one.


def only_job(client, result):
    [job] = client.jobs.search(result.id).jobs
    return client.jobs.get(job.job_id)


@pytest.mark.parametrize("protocol", [1, 2])
def test_a_task_is_a_job_with_its_id_name_and_eta(app, client, protocol):
    app.conf.task_protocol = protocol
    eta = datetime.now(UTC).replace(microsecond=0) + timedelta(days=30)
    result = app.send_task("shop.remind", [7], {"polite": True}, eta=eta)
    job = only_job(client, result)
    assert (job.job_key, job.labels, job.status, job.fire_at) == (result.id, {"task": "shop.remind"}, "SCHEDULED", eta)
    if protocol == 2:
        assert (job.payload["args"], job.payload["kwargs"]) == ([7], {"polite": True})


def test_a_declared_queue_is_not_copied_for_each_task_unless_the_broker_is_another(app, client, monkeypatch):
    copies, bind = [], Queue.bind
    monkeypatch.setattr(Queue, "bind", lambda queue, channel: copies.append(queue.name) or bind(queue, channel))
    with Celery("other", broker="memory://", set_as_current=False) as other:
        other.conf.task_default_queue = "declared"  # All tests of a process share the memory broker's queues.
        for each, is_copied in ((app, False), (other, True)):
            each.send_task("t")
            assert copies
            copies.clear()
            each.send_task("t")
            assert bool(copies) == is_copied
    assert len([*client.jobs.list(queue=app.conf.task_default_queue)]) == 2


def test_a_queue_is_declared_on_each_connection_and_for_each_task_if_it_may_vanish(app, monkeypatch):
    declared, declare = [], Queue.declare
    monkeypatch.setattr(Queue, "declare", lambda queue, **options: declared.append(queue.name) or declare(queue, **options))
    for _ in range(2):
        with app.connection_for_write() as connection:
            producer = kombu.Producer(connection)
            for queue in [Queue("kept"), Queue("vanishing", auto_delete=True)] * 2:
                producer.maybe_declare(queue)
    assert declared == ["kept", "vanishing", "vanishing"] * 2


def test_null_arguments_from_another_language_count_as_omitted(client):
    job = client.jobs.create("nulls", {"task": "t", "args": None, "kwargs": None})
    assert json.loads(from_job(job, "nulls", None).body)[:2] == [[], {}]


def test_an_eta_in_the_past_is_due_at_once(app, client):
    for eta in (datetime(1960, 1, 1, tzinfo=UTC), datetime(2001, 1, 1)):
        assert only_job(client, app.send_task("t", eta=eta)).status == "QUEUED"


def test_a_task_whose_id_is_not_a_valid_key_can_still_be_revoked(app, client):
    app.send_task("t", task_id="x" * 300, countdown=60).revoke()
    assert [job.status for job in client.jobs.list(queue=app.conf.task_default_queue)] == ["CANCELLED"]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, {None: "critical", 0: "critical", 3: "critical", 4: "default", 6: "default", 7: "bulk", 9: "bulk", 99: "bulk"}),
        ({"task_queue_max_priority": 10}, {None: "bulk", 3: "bulk", 5: "default", 10: "critical"}),
        ({"broker_transport_options": {"default_priority": 0}}, {None: "default", 0: "default", 3: "bulk"}),
        ({"task_default_queue_type": "quorum"}, {0: "bulk", 5: "default", 9: "critical"}),
        ({"task_default_queue": "q", "task_queues": [Queue("q", queue_arguments={"x-queue-type": "quorum"})]}, {0: "bulk", 9: "critical"}),
        ({"task_default_queue_type": "quorum", "broker_transport_options": {"priority_order": "redis"}}, {0: "critical", 9: "bulk"}),
        ({"task_default_priority": 5}, {0: "critical", 5: "default", 9: "bulk"}),
        ({"task_default_priority": 5, "task_queue_max_priority": 10}, {0: "bulk", 5: "default", 9: "critical"}),
        ({"broker_transport_options": {"priority_order": "rabbitmq", "default_priority": 3}}, {2: "bulk", 3: "default", 4: "critical"}),
    ],
)
def test_priorities_keep_the_order_of_the_old_broker(app, client, settings, expected):
    app.conf.update(settings)
    assert {priority: only_job(client, app.send_task("t", priority=priority)).priority for priority in expected} == expected


def test_topic_and_fanout_exchanges_reach_every_queue_that_the_producer_knows(app, client):
    topic, fanout = Exchange("media", type="topic"), Exchange("all", type="fanout")
    app.conf.task_queues = [Queue("videos", topic, "video.#"), Queue("small", topic, "*.small"), Queue("a", fanout), Queue("b", fanout)]

    def queues_of(result):
        return sorted(job.queue for job in client.jobs.search(result.id).jobs)

    assert queues_of(app.send_task("t", queue="videos", exchange="media", routing_key="video.small")) == ["small", "videos"]
    assert queues_of(app.send_task("t", queue="a")) == ["a", "b"]
    with pytest.raises(UnsupportedFeature, match=r"no queue is bound to the exchange 'media' with the routing key 'audio\.large'"):
        app.send_task("t", queue="videos", exchange="media", routing_key="audio.large")


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"result_backend": "rpc://"}, "rpc://"),
        ({"broker_use_ssl": True}, "broker_use_ssl"),
        ({"broker_transport_options": {"global_keyprefix": "shop"}}, "global_keyprefix"),
        ({"broker_transport_options": {"queue_name_prefix": "shop-"}}, "queue_name_prefix"),
        ({"task_queues": [Queue("q", Exchange("h", type="headers"))]}, "type headers"),
        ({"task_queues": [Queue("q", message_ttl=5)]}, "x-message-ttl"),
        ({"task_queues": [Queue("q", queue_arguments={"x-dead-letter-exchange": "dead"})]}, "x-dead-letter-exchange"),
    ],
)
def test_an_unsupported_feature_is_named_in_an_error(app, settings, named):
    app.conf.update(settings)
    with pytest.raises(UnsupportedFeature, match=named), app.connection_for_write() as connection:
        app.send_task("t", queue="q", connection=connection)


def test_a_missing_internal_name_is_reported():
    compatibility.check_names(compatibility.WORKER_NAMES)
    with pytest.raises(UnsupportedFeature, match=r"does not have celery\.worker\.request:Request\._gone"):
        compatibility.check_names(("celery.worker.request:Request._gone",))


def test_the_import_says_how_to_install_celery():
    code = "import sys; sys.modules['celery'] = None; import wheelsched.celery"
    assert "pip install celery" in subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False).stderr


def test_a_url_gives_the_nodes_token_and_tenant():
    connection = kombu.Connection("wheelscheds://:secret@n1/acme;wheelscheds://[::1]:9000")
    broker = connection.transport.broker
    assert (broker.urls, broker.token, broker.tenant) == (("https://n1:8080", "https://[::1]:9000"), "secret", "acme")
    assert "secret" not in repr(broker) + connection.as_uri()
    with pytest.raises(UnsupportedFeature, match="same scheme"):
        Broker.of(kombu.Connection("wheelscheds://n1;wheelsched://n2"), is_secure=True)


@pytest.mark.parametrize(
    ("settings", "read", "write"),
    [
        ({"broker_url": "wheelsched://localhost"}, "http", "http"),
        ({"broker_url": "wheelscheds://:secret@localhost"}, "https", "https"),
        ({"broker_url": "wheelscheds://localhost:1;wheelscheds://localhost:2"}, "https", "https"),
        ({"broker_url": ["wheelscheds://localhost:1", "wheelscheds://localhost:2"]}, "https", "https"),
        ({"broker_url": "WheelschedS://localhost"}, "https", "https"),
        ({"broker_read_url": "wheelsched://localhost:1", "broker_write_url": "wheelscheds://localhost:2"}, "http", "https"),
    ],
)
@pytest.mark.parametrize("transport", ["wheelsched", "wheelsched.celery.transport:Transport"])
def test_the_setting_broker_transport_does_not_turn_tls_off(app, settings, read, write, transport):
    app.conf.update(settings, broker_transport=transport)
    for connection, scheme in ((app.connection_for_read(), read), (app.connection_for_write(), write)):
        for each in (connection, connection.clone()):
            assert {url.partition(":")[0] for url in each.transport.broker.urls} == {scheme}


@pytest.mark.parametrize(
    "url", ["wheelscheds://:secret@localhost:1/acme", "wheelscheds://:secret@localhost:1/acme;wheelscheds://localhost:2"]
)
@pytest.mark.parametrize("transport", ["wheelsched", "wheelsched.celery.transport:Transport"])
def test_a_url_that_is_not_in_the_settings_keeps_tls_with_broker_transport(app, url, transport):
    app.conf.broker_transport = transport
    for connection in (app.connection_for_write(url), app.connection_for_write(url).clone()):
        shown = connection.as_uri() + connection.info()["hostname"]
        broker = connection.transport.broker
        assert (broker.urls[0], broker.token, broker.tenant) == ("https://localhost:1", "secret", "acme")
        assert "secret" not in shown
    assert app.connection_for_write().clone().transport.app is app


def test_a_connection_fails_if_no_node_responds():
    with pytest.raises(OperationalError, match="cannot connect"):
        kombu.Connection(f"wheelsched://127.0.0.1:{free_ports(1)[0]}").ensure_connection(max_retries=0)


def test_lost_responses_create_one_job_even_when_kombu_retries(app, client, monkeypatch):
    exchange, lost = BlockingTransport.exchange, []

    async def lose_responses(self, address, request):
        response = await exchange(self, address, request)
        if request.target == "/v1/jobs" and len(lost) < 12:  # The client gives up after nine tries.
            lost.append(request)
            raise OutcomeUnknown("the response was lost")
        return response

    monkeypatch.setattr(BlockingTransport, "exchange", lose_responses)
    monkeypatch.setattr(BlockingTransport, "wait_s", lambda *_, **__: 0)
    assert only_job(client, app.send_task("t")).status == "QUEUED"
    assert len(lost) == 12


@pytest.fixture
def creates(monkeypatch):
    """Record the requests that create jobs. `before` and `after` are called with each, and may raise. Retries do not pause."""
    exchange, creates = BlockingTransport.exchange, SimpleNamespace(sent=[], before=lambda _: None, after=lambda _: None)

    async def record(self, address, request):
        if request.method != "POST" or request.target not in ("/v1/jobs", "/v1/jobs:batch"):
            return await exchange(self, address, request)
        creates.sent.append(request)
        creates.before(request)
        response = await exchange(self, address, request)
        creates.after(request)
        return response

    monkeypatch.setattr(BlockingTransport, "exchange", record)
    monkeypatch.setattr(BlockingTransport, "wait_s", lambda *_, **__: 0)
    return creates


@pytest.fixture(autouse=True)
def without_tracing(monkeypatch):
    """Other test files import OpenTelemetry, which would turn off the fast paths for publishing."""
    monkeypatch.setattr("wheelsched.tracing.is_on", lambda: False)


def raising(error, condition=lambda request: True):
    def hook(request):
        if condition(request):
            raise error

    return hook


def stored_arguments(app, client):
    return [job.payload["args"][0] for job in client.jobs.iterate(queue=app.conf.task_default_queue)]


def test_inside_a_task_only_the_deadline_or_a_quota_ends_the_retries(app, client, creates, monkeypatch):
    monkeypatch.setattr("wheelsched.celery.broker.is_in_task", lambda: True)
    creates.before = raising(transport.Unreachable("refused"), lambda _: len(creates.sent) < 100)
    assert only_job(client, app.send_task("t")).status == "QUEUED"
    creates.before = raising(transport.Unreachable("refused"))
    with pytest.raises(OperationalError, match="refused"), app.producer_or_acquire() as producer:
        producer.publish("x", routing_key="q", timeout=0.01, retry=True, retry_policy={"max_retries": 0})
    creates.before = raising(QuotaExceeded("full", quota="max_pending"))
    with pytest.raises(OperationalError, match="full"):
        app.send_task("t")


def test_only_a_task_waits_for_a_token_that_is_being_rotated(app, client, creates, monkeypatch):
    creates.before = raising(Unauthenticated("revoked"), lambda _: len(creates.sent) < 20)
    with pytest.raises(Exception, match="revoked"):
        app.send_task("t")
    monkeypatch.setattr("wheelsched.celery.broker.is_in_task", lambda: True)
    assert only_job(client, app.send_task("t")).status == "QUEUED"
    creates.before = raising(Unauthenticated("revoked"))
    with pytest.raises(Exception, match="revoked"), app.producer_or_acquire() as producer:
        producer.publish("x", routing_key="q", timeout=0.01)


@pytest.mark.parametrize(
    ("body", "headers", "job_count"),
    [([[], {}, {}], {"task": "t", "id": "a"}, 2), ({"task": "t", "id": "a"}, {}, 2), ("no task", {"a": 1}, 3)],
)
def test_only_a_task_that_is_published_again_after_a_failure_keeps_its_job(app, client, creates, body, headers, job_count):
    creates.after = raising(OutcomeUnknown("the response was lost"))
    with app.producer_or_acquire() as producer:
        with pytest.raises(BrokerUnavailable):
            producer.publish(body, routing_key=app.conf.task_default_queue, headers=headers)
        creates.after = lambda _: None
        for _ in range(2):
            producer.publish(body, routing_key=app.conf.task_default_queue, headers=headers)
    assert len(client.jobs.list(queue=app.conf.task_default_queue).items) == job_count


def test_a_task_that_has_failed_on_one_broker_can_be_published_to_another(app, node, client, creates):
    message = {"body": [[7], {}, {}], "routing_key": app.conf.task_default_queue, "headers": {"task": "t", "id": "a"}}
    with kombu.Connection(broker_url(node.url) + "/default") as first, app.producer_or_acquire() as second:
        creates.before = raising(transport.Unreachable("refused"), lambda request: "Wheelsched-Tenant" in request.headers)
        with pytest.raises(BrokerUnavailable):
            first.Producer().publish(**message)
        second.publish(**message)
    assert stored_arguments(app, client) == [7]


@pytest.mark.parametrize(
    "options", [{}, {"countdown": 0.0001}, {"countdown": 10**9}, {"priority": 5, "retries": 2}, {"serializer": "pickle"}]
)
def test_the_shortcut_for_a_create_sends_what_the_client_would(app, client, creates, monkeypatch, options):
    create = OutgoingJob.create

    def create_both_ways(job):
        create(job)
        job.plain_body = lambda: None
        create(job)

    monkeypatch.setattr(OutgoingJob, "create", create_both_ways)
    assert only_job(client, app.send_task("tâche", ["é", 1e-7], **options))
    short, usual = creates.sent
    assert (json.loads(short.body), short.headers) == (json.loads(usual.body), usual.headers)


def test_headers_arrive_as_kombus_json_would_deliver_them(app):
    values = ["é", "\udc80", "\x00", 2**70, 1e-7, 0.1, (1, None), {1: 2}, Decimal("1.5"), datetime(2030, 1, 2, tzinfo=UTC), b"\xff"]
    with app.connection_for_write() as connection, connection.SimpleQueue(app.conf.task_default_queue) as queue:
        for value in values:
            queue.put("x", headers={"value": value})
            assert repr(queue.get_nowait().headers["value"]) == repr(kombu.utils.json.loads(kombu.utils.json.dumps(value)))


def group_of(app, numbers):
    return group((app.signature("t", [number]) for number in numbers), app=app)


def test_a_group_is_stored_in_order_with_few_requests(app, client, creates):
    prepared = threading.Event()
    creates.before = lambda request: request.target.endswith("batch") and prepared.wait(60)

    def numbers():
        yield from range(100)
        prepared.set()

    group_of(app, numbers()).delay()
    assert len(creates.sent) <= 10
    assert [job.payload["args"][0] for job in client.claim(app.conf.task_default_queue, jobs_max=100)] == list(range(100))


def test_only_the_thread_that_publishes_a_group_waits_for_its_batches(app, client, creates):
    """Another thread may have a copy of the publisher's context, as under `asyncio.to_thread`."""
    may_send, stored = threading.Event(), []
    creates.before = lambda request: request.target.endswith("batch") and may_send.wait(60)

    def numbers():
        yield from range(10)
        other = threading.Thread(target=contextvars.copy_context().run, args=(app.send_task, "t", [-1]))
        other.start()
        other.join(30)
        stored.extend(stored_arguments(app, client))
        may_send.set()

    group_of(app, numbers()).delay()
    assert -1 in stored and 5 not in stored


def test_a_groups_generator_finds_the_earlier_members_and_its_own_tasks_stored(app, client):
    def numbers():
        yield from range(10)
        wait_for(lambda: 5 in stored_arguments(app, client), "a deferred member")
        yield from range(10, 20)
        app.send_task("t", [-1])
        assert {15, -1} <= set(stored_arguments(app, client))
        yield from range(20, 30)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        group_of(app, numbers()).delay()
    assert set(range(26)) <= set(stored_arguments(app, client))


@pytest.mark.parametrize(("when", "error"), [("after", OutcomeUnknown("lost")), ("before", ZeroDivisionError())])
def test_a_group_whose_batch_fails_stores_each_member_once(app, client, creates, when, error):
    setattr(creates, when, raising(error, lambda request: request.target.endswith("batch")))
    group_of(app, range(20)).delay()
    assert sorted(stored_arguments(app, client)) == list(range(20))


def test_a_task_waits_for_a_node_unless_its_retries_are_off(app, client, creates):
    creates.before = raising(transport.Unreachable("refused"), lambda _: len(creates.sent) < 100)
    with pytest.raises(OperationalError, match="refused"):
        app.send_task("t", retry=False)
    assert only_job(client, app.send_task("t")).status == "QUEUED"


def test_a_group_raises_if_its_last_member_cannot_be_sent(app, creates, monkeypatch):
    monkeypatch.setattr("wheelsched.celery.broker.ENQUEUE_TIMEOUT_S_DEFAULT", 0.1)
    creates.before = raising(transport.Unreachable("refused"), lambda request: b'"args":[9]' in request.body)
    with pytest.raises(OperationalError, match="refused"):
        group_of(app, range(10)).delay()


def test_a_group_raises_if_the_node_rejects_one_member(app, monkeypatch):
    plain_body = OutgoingJob.plain_body
    monkeypatch.setattr(OutgoingJob, "plain_body", lambda job: plain_body(job).replace(b'"job_key":"invalid"', b'"job_key":""'))
    with pytest.raises(OperationalError, match="job_key"):
        group([app.signature("t", task_id=name) for name in ("a", "b", "c", "invalid", "d")], app=app).delay()


@pytest.mark.parametrize(("error", "is_waiting"), [(SoftTimeLimitExceeded, False), (SoftTimeLimitExceeded, True), (RuntimeError, True)])
def test_a_time_limit_interrupts_a_group_whose_batch_is_stuck(app, creates, monkeypatch, error, is_waiting):
    interrupted, has_given_up, wait = threading.Event(), [], threading.Condition.wait
    caller = threading.current_thread()

    def hang(request):
        if request.target.endswith("batch") and not interrupted.wait(10):
            has_given_up.append(True)
            interrupted.set()

    def interrupt_once(condition, timeout=None):
        if threading.current_thread() is not caller:
            return wait(condition, timeout)
        monkeypatch.setattr(threading.Condition, "wait", wait)
        raise error

    def numbers():
        yield from range(10)
        if not is_waiting:
            raise error
        monkeypatch.setattr(threading.Condition, "wait", interrupt_once)
        yield from range(300)

    creates.before = hang
    with pytest.raises(error):
        group_of(app, numbers()).delay()
    interrupted.set()
    assert not has_given_up


def test_a_member_is_stored_before_after_task_publish_is_sent(app, client):
    counts = []

    def count(**_):
        counts.append(len(stored_arguments(app, client)))

    signals.after_task_publish.connect(count)
    try:
        group_of(app, range(6)).delay()
    finally:
        signals.after_task_publish.disconnect(count)
    assert counts == [1, 2, 3, 4, 5, 6]


def test_a_group_on_another_broker_is_published_by_its_caller(monkeypatch):
    monkeypatch.delattr(threading.Thread, "start")
    with Celery(broker="memory://", set_as_current=False) as other, other.connection() as connection:
        group_of(other, range(10)).delay()
        queue = connection.SimpleQueue("celery", no_ack=True)
        assert [queue.get_nowait().payload[0][0] for _ in range(10)] == list(range(10))


@pytest.mark.parametrize(("visibility_timeout", "timeout_s"), [(None, 43_200), (60, 43_200), ("86400", 86_400), (10**10, TIMEOUT_S_MAX)])
def test_a_long_visibility_timeout_extends_an_attempt(app, client, visibility_timeout, timeout_s):
    app.conf.broker_transport_options = {"visibility_timeout": visibility_timeout}
    assert only_job(client, app.send_task("t")).timeout_s == timeout_s


@pytest.mark.parametrize("value", [-1, "soon", [1]])
def test_an_invalid_timeout_is_named_in_an_error(app, value):
    app.conf.broker_transport_options = {"socket_timeout": value}
    with pytest.raises(ImproperlyConfigured, match="socket_timeout"):
        app.send_task("t")


def test_a_new_producer_gives_a_silent_node_less_than_half_a_second(app, node, client, monkeypatch):
    exchange, timeouts_s = BlockingTransport.exchange, []

    async def record(self, address, request):
        timeouts_s.append(request.timeout_s)
        return await exchange(self, address, request)

    monkeypatch.setattr(BlockingTransport, "exchange", record)
    monkeypatch.setattr(transport, "first_index", lambda _count: 0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        app.conf.broker_url = broker_url(f"http://127.0.0.1:{silent.getsockname()[1]}", node.url)
        assert only_job(client, app.send_task("t")).status == "QUEUED"
    assert timeouts_s[0] < 0.5


def test_a_large_message_gives_a_silent_node_less_than_half_a_second(app, node, client, monkeypatch):
    exchange, timeouts_s = BlockingTransport.exchange, []

    async def ignore_the_first_request(self, address, request):
        timeouts_s.append(request.timeout_s)
        if len(timeouts_s) == 1:
            raise OutcomeUnknown("timed out")
        return await exchange(self, address, request)

    app.conf.broker_url = broker_url(node.url, node.url.replace("127.0.0.1", "localhost"))
    app.send_task("t")
    monkeypatch.setattr(BlockingTransport, "exchange", ignore_the_first_request)
    assert only_job(client, app.send_task("t", ["x" * 1_000_000])).payload_ref
    assert timeouts_s[0] < 0.5


def test_leases_are_renewed_while_large_messages_are_downloaded(app, client, monkeypatch):
    exchange, renewed, received = BlockingTransport.exchange, threading.Event(), []

    async def download_slowly(self, address, request):
        if "heartbeat" in request.target:
            renewed.set()
        elif request.target.startswith("/v1/blobs/"):
            received.append(renewed.wait(30))
        return await exchange(self, address, request)

    app.conf.broker_transport_options = {"lease_s": 3}
    app.send_task("t", ["x" * 100_000])
    monkeypatch.setattr(BlockingTransport, "exchange", download_slowly)
    with app.connection_for_read() as connection, connection.SimpleQueue(app.conf.task_default_queue) as queue:
        assert queue.get(timeout=90).payload[0] == ["x" * 100_000]
    assert received[0]


@pytest.mark.parametrize("verb", ["heartbeat", "complete", "release"])
def test_a_consumers_threads_outlast_an_unexpected_exception(app, client, monkeypatch, caplog, verb):
    exchange, tries = BlockingTransport.exchange, []

    async def fail_once(self, address, request):
        if request.target.endswith(verb):
            tries.append(request)
            if len(tries) == 1:
                raise ZeroDivisionError
        return await exchange(self, address, request)

    monkeypatch.setattr(BlockingTransport, "exchange", fail_once)
    app.conf.broker_transport_options = {"lease_s": 6 if verb == "heartbeat" else 60}
    app.send_task("t")
    with app.connection_for_read() as connection:
        message = connection.default_channel.basic_get(app.conf.task_default_queue)
        {"complete": message.ack, "release": message.channel.basic_recover}.get(verb, lambda: None)()
        wait_for(lambda: len(tries) > 1, "another try")
    assert "ZeroDivisionError" in caplog.text


GREEN_CONSUMER = """
import sys
from time import sleep

import eventlet

eventlet.monkey_patch()
import kombu

import wheelsched.celery


class SlowExit:
    def __del__(self, sleep=sleep):
        sleep(0.3)


connection = kombu.Connection(sys.argv[1], transport_options={"lease_s": 1})
connection.default_channel.basic_get(sys.argv[2])
eventlet.sleep(0.6)
sys.modules["slow_exit"] = SlowExit()
"""


def test_a_consumer_under_eventlet_exits_without_a_crash(app):
    app.send_task("t")
    subprocess.run([sys.executable, "-c", GREEN_CONSUMER, app.conf.broker_url, app.conf.task_default_queue], check=True)


def test_revocations_can_be_read_from_a_node_that_needs_ten_seconds(app, monkeypatch):
    exchange = BlockingTransport.exchange

    async def respond_slowly(self, address, request):
        if request.timeout_s < 10:
            raise OutcomeUnknown("timed out")
        return await exchange(self, address, request)

    app.control.revoke("slow", terminate=True)
    monkeypatch.setattr(BlockingTransport, "exchange", respond_slowly)
    revocations = StoredRevocations(app.connection_for_read().transport.broker)
    revocations.read(0)
    assert revocations.get("slow").terminate


def test_purge_deletes_waiting_and_delayed_tasks(app, client):
    app.send_task("t")
    app.send_task("t", countdown=60)
    with app.connection_for_read() as connection:
        assert connection.default_channel.queue_declare(app.conf.task_default_queue, passive=True).message_count == 1
    assert app.control.purge() == 2
    assert not client.jobs.list(queue=app.conf.task_default_queue).items


def test_purge_spares_a_task_that_starts_meanwhile(app, client, monkeypatch):
    app.send_task("t")
    app.send_task("t")
    started, change_many = [], type(client.jobs).change_many

    def claim_first(jobs, verb, *args, **options):
        if verb == "cancel":
            started.extend(client.claim(app.conf.task_default_queue))
        return change_many(jobs, verb, *args, **options)

    monkeypatch.setattr(type(client.jobs), "change_many", claim_first)
    assert app.control.purge() == 1
    assert [(job.job_id, job.status) for job in client.jobs.list(queue=app.conf.task_default_queue).items] == [
        (started[0].job_id, "RUNNING")
    ]


def test_kombu_works_by_itself(node, client):
    with kombu.Connection(broker_url(node.url)) as connection, connection.SimpleQueue("plain") as queue:
        for number in range(3):
            queue.put({"number": number})
        first = queue.get_nowait()
        first.ack()
        second = queue.get(timeout=60)
        second.reject()
        third = queue.get(timeout=60)
        assert sorted(message.payload["number"] for message in (first, second, third)) == [0, 1, 2]
        with pytest.raises(Empty):
            queue.get(timeout=0.05)
    # The consumer's last long poll may hold the released job for a moment, until the node sees that the poll was interrupted.
    wait_for(lambda: sorted(job.status for job in client.jobs.list(queue="plain")) == ["DEAD", "QUEUED", "SUCCEEDED"])


def test_a_large_revocation_is_split_and_cancels_every_job(app, client, monkeypatch):
    cancellations, call = [], BlockingTransport.call

    def record(self, method, path, **options):
        if path == "/v1/jobs:cancel":
            cancellations.append(options["body"])
        return call(self, method, path, **options)

    monkeypatch.setattr(BlockingTransport, "call", record)
    monkeypatch.setattr("wheelsched.celery.revocation.BATCH_ITEMS_MAX", 12)
    monkeypatch.setattr("wheelsched.celery.revocation._KEYS_PER_JOB", 5)
    monkeypatch.setattr("wheelsched.celery.revocation._IDS_PER_BROADCAST", 8)
    task_ids = [app.send_task("t", countdown=60).id for _ in range(20)]
    cursor = client.broadcasts.poll(channel := channel_of("celery.pidbox"), from_="now").next_cursor
    app.control.revoke(task_ids)
    broadcasts = client.broadcasts.poll(channel, cursor=cursor).messages
    sent = [from_payload(each.payload_raw, None).decode()["arguments"]["task_id"] for each in broadcasts]
    assert sent == [task_ids[:8], task_ids[8:16], task_ids[16:]]
    assert [job.status for job in client.jobs.list(queue=app.conf.task_default_queue)] == ["CANCELLED"] * 20
    assert len(cancellations) == 2
    assert {key for job in client.jobs.iterate(queue="celery.revocations") for key in job.payload["job_keys"]} >= set(task_ids)


GREEN_SOCKETS = """
from gevent import monkey
monkey.patch_all(thread=False, select=False)  # as grequests does
import sys, threading
from wheelsched.client import Client

client, results = Client(sys.argv[1], retries=0), []
def wait():
    results.append(client.claim("empty", wait_s=0.1))
wait()
(thread := threading.Thread(target=wait)).start()
thread.join()
wait()
assert len(results) == 3
"""


def test_threads_do_not_share_gevents_sockets(node):
    subprocess.run([sys.executable, "-c", GREEN_SOCKETS, node.url], check=True)
