"""Runs one fan-out on three real nodes, while the parent's leader and a worker are killed again and again.

The program under test takes `produce COUNT` or `work`. The producer prints the parent's id, and adds one child in the queue `gate` and
the children 0 to COUNT - 1. Of each hundred, number 7 fails and number 3 adds a sibling with its negated payload. The parent returns its
counts, and the sum of the results that it lists.
"""

from __future__ import annotations

import os
import subprocess
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import msgspec

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.process import size
from wheelsched.client import Client
from wheelsched.core.ids import group_of, parse_job_id

CHILD_COUNT = size("E2E_CHILDREN", 1_500)
KILL_COUNT = size("E2E_CHILDREN_KILLS", 2)
TIMEOUT_S = 300 + CHILD_COUNT // 50
_QUIET = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}  # a worker logs every child


def check_fan_out_with_kills(program: Sequence[str], cwd: Path, folder: Path) -> None:
    cluster = ClusterProcesses(folder, group_count=2, settings={"scheduler.audit_interval_s": 1})
    urls = [node.url for node in cluster.nodes.values()]
    with ExitStack() as stack:

        def start(*arguments: str, **options) -> subprocess.Popen:
            process = subprocess.Popen([*program, *arguments], cwd=cwd, env=os.environ | {"WHEELSCHED_URL": ",".join(urls)}, **options)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        stack.callback(cluster.kill)
        cluster.start()
        client = stack.enter_context(Client(urls, retries=100))
        workers = [start("work", **_QUIET) for _ in range(2)]
        producer = start("produce", str(CHILD_COUNT), stdout=subprocess.PIPE, text=True)
        parent = producer.stdout.readline().strip()
        group, unfinished_at_kills = group_of(parse_job_id(parent), cluster.group_count), []

        def progress() -> float:
            counts = client.jobs.get(parent).children
            return (2 * counts.total - counts.unfinished) / (2 * CHILD_COUNT)

        for number in range(1, KILL_COUNT + 1):
            cluster.wait("progress", lambda number=number: progress() >= number / (KILL_COUNT + 1), TIMEOUT_S, pause_s=0.1)
            cluster.wait("a leader", lambda: group in cluster.leaders())
            unfinished_at_kills.append(client.jobs.get(parent).children.unfinished)
            victim = cluster.nodes[cluster.leaders().get(group, "n1")]
            victim.kill()
            workers.pop(0).kill()
            workers.append(start("work", **_QUIET))
            victim.start()
            cluster.wait_ready()
        assert producer.wait(TIMEOUT_S) == 0
        assert client.jobs.get(parent).status == "SCHEDULED"  # the gate is still unfinished, however fast the workers were
        client.jobs.cancel(client.jobs.list(queue="gate").items[0].job_id)
        done = client.jobs.wait(parent, timeout_s=TIMEOUT_S)
        children = list(client.jobs.iterate(parent=parent))
        history = client.jobs.events(parent)

    numbers = [*range(CHILD_COUNT), *(-number for number in range(3, CHILD_COUNT, 100))]
    assert sorted(child.payload for child in children if child.queue != "gate") == sorted(numbers)
    dead = [number for number in numbers if number > 0 and number % 100 == 7]
    statuses = {"succeeded": len(numbers) - len(dead), "dead": len(dead), "cancelled": 1}
    assert Counter(child.status.lower() for child in children) == statuses
    counts = {"total": len(children), "unfinished": 0, "skipped": 0} | statuses
    assert msgspec.structs.asdict(done.children) == counts
    assert done.result == {"children": counts, "sum": sum(numbers) - sum(dead)}
    (trigger,) = [event for event in history if (event.from_status, event.to_status) == ("SCHEDULED", "QUEUED")]
    assert trigger.at >= max(child.finished_at for child in children)
    assert [fault for node in cluster.nodes.values() for fault in node.log_faults()] == []
    repeated = sum(child.attempt > 1 for child in children)
    print(f"{counts}; triggered once; unfinished at each kill: {unfinished_at_kills}; {repeated} children were claimed again")
