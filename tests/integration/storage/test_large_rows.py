"""Everything that a group can hold fits a snapshot and a backup: the largest legal inputs, and format 1's unbounded event rows."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from tests.formats.golden import DATA, Replica, read_golden
from tests.harness.cluster import open_test_cluster
from tests.harness.http import call
from tests.harness.socket_cluster import SocketCluster, in_memory, is_settled, member
from tests.support.builders import EngineGroup, a_create
from wheelsched.cluster.replication.snapshots import SENT_BYTES_MAX
from wheelsched.cluster.transport.frames import CHUNK_BYTES_MAX
from wheelsched.core import limits
from wheelsched.core.settings import LimitSettings
from wheelsched.model import events as feed
from wheelsched.model import keys
from wheelsched.model.commands import Cancel
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.services.backup import verify
from wheelsched.services.backup.capture import SLICE_BYTES

LONG = "n" * limits.NAME_LENGTH_MAX


def event_rows(rows):
    return [(key, row) for key, row in sorted(rows) if key[2:3] == feed.EVENTS]


@pytest.mark.slow
def test_format_2_stores_the_same_events_in_bounded_rows():
    def events(format_version):
        group = EngineGroup()
        group.check = lambda: None
        group.state.format = format_version
        creates = [a_create(f"job {number}", queue=LONG, delay_ms=1_000) for number in range(1_500)]
        group.apply(*creates, *(Cancel(create.job_id, create.tenant, f"actor {n}") for n, create in enumerate(creates[::3])))
        stored = event_rows(group.reader.families[keys.META].items())
        told = []
        for key, data in stored:
            row = feed.decode(data)
            told += [(state, row.records.get(index)) for index, state in enumerate(row.states)]
            assert feed.position_in(key)[1] == len(told)
        return told, max(len(data) for _, data in stored)

    (before, largest_before), (after, largest_after) = events(1), events(2)
    assert after == before and len(after) == 2_000
    assert largest_after <= feed.ROW_BYTES_MAX < largest_before
    assert SENT_BYTES_MAX <= CHUNK_BYTES_MAX


@pytest.mark.slow
def test_no_row_of_the_newest_golden_log_is_too_large():
    replica = Replica()
    for group, payload, *_ in read_golden(NEWEST_FORMAT):
        replica.apply(group, payload)
    assert max(len(row) for _, key, row in replica.written if key.startswith(keys.group_prefix(DATA))) <= feed.ROW_BYTES_MAX


class LargeCluster(SocketCluster):
    def settings(self, name, names):
        settings = super().settings(name, names)
        cluster = replace(settings.cluster, group_count=1)
        return replace(settings, cluster=cluster, limits=LimitSettings(payload_bytes=limits.PAYLOAD_BYTES_MAX))


async def store_the_largest_inputs(node):
    payload = "p" * (limits.PAYLOAD_BYTES_MAX - 2)
    labels = {f"{n:k>{limits.LABEL_KEY_LENGTH_MAX}}": "v" * limits.LABEL_VALUE_LENGTH_MAX for n in range(limits.LABELS_MAX)}
    job = {"queue": "large", "payload": payload, "labels": labels}
    tasks = {f"t{number}": {"payload": "t" * 900, "after": ["t0"] if number else []} for number in range(limits.FLOW_TASKS_MAX)}
    await call(node, "POST", "/v1/jobs", job)
    await call(node, "POST", "/v1/jobs", job | {"queue": "flows", "tasks": tasks})
    await call(node, "PUT", "/v1/schedules/large", {"cron": "@yearly", "job_template": job | {"tasks": tasks}})
    (claimed,) = (await call(node, "POST", "/v1/queues/large:claim", {"wait_s": 5}))["jobs"]
    end = {"outcome": "succeeded", "result": payload, "error": "e" * limits.ERROR_BYTES_MAX}
    await call(node, "POST", f"/v1/attempts/{claimed['lease_token']}:complete", end)


async def claim_in_a_burst(node):
    await call(node, "POST", f"/v1/queues/{LONG}:pause")
    for _ in range(13):
        await call(node, "POST", "/v1/jobs:batch", {"jobs": [{"queue": LONG}] * 1_000})
    wanted = {"max": 100, "wait_s": 60, "lease_s": 3_000, "worker": LONG}
    claims = [asyncio.create_task(call(node, "POST", f"/v1/queues/{LONG}:claim", wanted)) for _ in range(128)]
    await asyncio.sleep(1)
    await call(node, "POST", f"/v1/queues/{LONG}:resume")
    assert sum(len(answer["jobs"]) for answer in await asyncio.gather(*claims)) == 12_800


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("has_format_1_row", [True, False])
async def test_a_group_with_the_largest_rows_is_copied_and_backed_up(has_format_1_row, monkeypatch, tmp_path):
    in_memory(monkeypatch)
    cluster = LargeCluster(("n1", "n2"))
    try:
        first = await cluster.start("n1", ("n1",))
        await cluster.wait(lambda view: is_settled(view) and {group.format for group in view.groups} == {NEWEST_FORMAT})
        await store_the_largest_inputs(first)
        await claim_in_a_burst(first)
        if has_format_1_row:  # what a format 1 release left after a larger burst
            key = feed.key_of(0, feed.EVENTS, "default") + feed.POSITION.pack(first.clock.wall_ms(), 0)
            states = feed.decode(event_rows(first.store.scan(keys.META, b"", b"", 1_000))[-1][1]).states[:1]
            first.store.write({keys.META: {key: feed.encode(feed.EventFeedRow(states * 15_000, {}))}})

        address = f"127.0.0.1:{cluster.ports['n2']}"
        await first.cluster.add("n2", address, address)
        second = await cluster.start("n2", ("n1", "n2"))
        await cluster.wait(lambda view: member(view, "n2").holds == 1 and second.replicas.applied_index(0) >= view.groups[0].commit > 0)
        for family in keys.STATE_FAMILIES:
            assert second.store.scan(family, b"", b"\xff", 100_000) == first.store.scan(family, b"", b"\xff", 100_000)

        async with asyncio.timeout(600):
            await first.backups.take(str(tmp_path / "backup"))
        largest = max(len(row) for _, row in event_rows(second.store.scan(keys.META, b"", b"", 1_000)))
        assert largest > SLICE_BYTES if has_format_1_row else largest <= feed.ROW_BYTES_MAX
        manifest, faults = verify(tmp_path / "backup")
        assert (manifest.format, faults) == (NEWEST_FORMAT, [])
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_page_of_runs_that_grows_as_json_is_served_by_every_node():
    labels = {f"label{number}": '"' * limits.LABEL_VALUE_LENGTH_MAX for number in range(limits.LABELS_MAX)}
    schedule = {"cron": "* * * * *", "job_template": {"queue": "q", "labels": labels, "payload": "p" * 3_000}}
    async with open_test_cluster() as cluster:
        await cluster.call(1, "PUT", "/v1/schedules/s", schedule)
        await cluster.call(1, "POST", "/v1/schedules/s:backfill", {"from": "2020-01-01T00:00:00Z", "to": "2020-01-01T16:00:00Z"})
        for node in cluster.nodes:
            first = await cluster.call(node, "GET", "/v1/schedules/s/runs?limit=1000")
            second = await cluster.call(node, "GET", f"/v1/schedules/s/runs?limit=1000&cursor={first['next_cursor']}")
            assert len({job["job_id"] for job in first["jobs"] + second["jobs"]}) == 961
