"""Real nodes follow a receiver that has moved."""

import time
from collections import defaultdict

import pytest
from http_calls import Http, wait_until

from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from tests.support.receivers import answer
from tests.support.threaded_servers import https_server
from wheelsched.client import Client, NewJob
from wheelsched.core.instants import format_instant
from wheelsched.webhooks import verify

RULES = [{"from": "https://old.example", "to": "https://new.example", "secret_headers": {"Authorization": "api"}}]


@pytest.fixture
def cluster(tmp_path):
    settings = {"executor.allow_networks": '["127.0.0.0/8"]', "executor.secrets_dir": tmp_path / "secrets"}
    yield (cluster := ClusterProcesses(tmp_path, 3, group_count=4, settings=settings))
    cluster.kill()


@pytest.mark.timeout(1_500)
@pytest.mark.parametrize(("count", "crowd"), [(200, 0), *(pytest.param(count, 600, marks=pytest.mark.soak) for count in (1_000, 100_000))])
def test_one_update_moves_all_waiting_jobs_in_key_order(cluster, tmp_path, count, crowd):
    secrets, statuses, key_count = tmp_path / "secrets", {"/v1/gone": 410, "/v1/down": 503, "/v10": 200}, min(count // 4, 500)
    cluster.start()
    with (
        https_server("127.0.0.1", lambda request: answer(statuses[request.path]), Authority(tmp_path, "a"), secrets) as old,
        https_server("127.0.0.2", lambda _: answer(200), Authority(tmp_path, "b"), secrets) as new,
        Client([node.url for node in cluster.nodes.values()]) as client,
    ):
        for name, value in (("127.0.0.1/key", "old key"), ("127.0.0.2/key", "new key"), ("127.0.0.2/api", "new token")):
            (secrets / "default" / name).write_text(value)

        def job(path, payload=None, **options):
            target = {"type": "http", "url": old.url + path, "headers": {"X-Key": {"secret": "key"}, "authorization": "revoked", "X": "1"}}
            return NewJob(
                queue="q", payload=payload, target=target, retry={"max_attempts": 50, "max_backoff_s": 1, "initial_backoff_s": 1}, **options
            )

        def wait_for(status, total):
            wait_until(lambda: sum(client.queues.get("q").depth[status].values()) == total, timeout_s=90, every_s=0.2)

        client.queues.set("q", ordered_keys=True)
        dead = client.jobs.create_many([job("/v1/gone", ["dead", number], job_key="dead") for number in range(5)])
        wait_for("DEAD", 5)
        keys = [str(number % key_count) for number in range(count)]
        client.jobs.create_many([job("/v1/down", [key, number], job_key=key) for number, key in enumerate(keys)])
        wait_until(
            lambda: any(target.state == "open" and target.waiting for target in client.targets.list().items), timeout_s=90, every_s=0.2
        )

        rule = {"from": f"{old.url}/v1", "to": f"{new.url}/v2", "secret_headers": {"Authorization": "api"}}
        client.queues.set("q", callback_rewrites=[rule])
        client.dead_letters.redrive("q", "all")
        client.jobs.create_many([job("/v10")])
        wait_until(lambda: len(new.received) >= count + 5, timeout_s=90 + count / 100, every_s=0.2)
        wait_until(lambda: len({each.body for each in list(new.received)}) == count + 5, timeout_s=90, every_s=0.2)
        wait_until(lambda: any(each.path == "/v10" for each in old.received), timeout_s=90)

        with Http(cluster.nodes["n1"].url) as http:
            secret, numbers = http.get("/v1/signing-secrets?host=127.0.0.2")["secrets"][0]["secret"], defaultdict(list)
        for request in new.received:
            key, number = verify(request.body, request.headers, secret, tolerance_s=1_500).payload
            numbers[key].append(number)
            assert [request.headers.get(name) for name in ("X-Key", "Authorization", "authorization", "X")] == [
                "new key",
                "new token",
                None,
                "1",
            ]
        assert all(of_key == sorted(of_key) for of_key in numbers.values())
        assert {each.path for each in new.received} == {"/v2/gone", "/v2/down"}
        assert old.received[0].headers["webhook-id"] in {each.headers["webhook-id"] for each in new.received}
        moved = client.jobs.get(dead[0].job_id)
        assert (moved.target["url"], moved.result["rewritten_to"]) == (f"{old.url}/v1/gone", new.url)

        if crowd:
            with https_server("127.0.0.3", lambda _: answer(200), Authority(tmp_path, "c"), secrets) as idle:
                client.queues.set("q", callback_rewrites=[{"from": idle.url, "to": new.url}])
                options = {"target": {"type": "http", "url": idle.url}, "run_at": format_instant(int(time.time() + 8) * 1_000)}
                new.received.clear()
                client.jobs.create_many([NewJob(queue="q", **options) for _ in range(crowd)])
                wait_until(lambda: len(new.received) >= crowd, timeout_s=90, every_s=0.2)
                assert not idle.connections
