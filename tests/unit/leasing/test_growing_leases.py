"""Which leases the heartbeat thread asks for, and when. The tests take its steps themselves."""

import json
from unittest.mock import Mock

import pytest

from wheelsched.client.blocking_transport import BlockingTransport
from wheelsched.leasing import heartbeats


class Worker:
    def __init__(self, monkeypatch, lease_ms_max):
        self.now_s, self.status, self.asked_s = 0, 200, {}
        monkeypatch.setattr(heartbeats, "mono_ms", lambda: self.now_s * 1000)
        monkeypatch.setattr(BlockingTransport, "call", self.respond)
        self.heartbeats = heartbeats.Heartbeats(["http://127.0.0.1:1"], lease_ms=45_000, lease_ms_max=lease_ms_max, owner=Mock())
        self.heartbeats._wake.wait = self.sleep
        self.heartbeats.add(["a"], expires_at_ms=45_000)

    def sleep(self, seconds):
        self.now_s += round(seconds)

    async def respond(self, *_, body, timeout_s):
        self.asked_s[self.now_s] = json.loads(body)["heartbeats"][0].get("lease_s", 45)
        return Mock(body=json.dumps({"results": [{"status": self.status}]}))

    def run(self, until_s):
        while self.now_s < until_s:
            self.heartbeats._beat(self.heartbeats._wait_beats())


@pytest.mark.parametrize(("lease_ms_max", "longest_s"), [(720_000, 720), (0, 45)])
def test_a_lease_grows_with_its_age_and_heartbeats_stay_as_frequent(monkeypatch, lease_ms_max, longest_s):
    worker = Worker(monkeypatch, lease_ms_max)
    worker.run(1200)
    assert list(worker.asked_s) == list(range(15, 1201, 15))
    assert all(45 <= lease_s <= max(45, age_s) for age_s, lease_s in worker.asked_s.items())
    assert worker.asked_s[1200] == longest_s


def test_only_a_length_that_the_node_has_confirmed_counts(monkeypatch):
    worker = Worker(monkeypatch, 720_000)
    worker.run(120)
    worker.status = 500
    worker.run(222)
    assert worker.asked_s[222] == worker.asked_s[120] == 105 and worker.heartbeats.is_held("a")
    worker.now_s = 120 + 105
    assert not worker.heartbeats.is_held("a")
