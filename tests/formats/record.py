"""Records the data fixtures of a format, once: `python -m tests.formats.record [FORMAT COMMIT]`.

Without arguments, the working tree records its own format. Each fixture holds the directories of killed nodes, a backup, and the
responses that the release gave before the kill. From format 3 on, it also holds the continuous backup that those nodes were writing.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

from tests.e2e.http_calls import wait_until
from tests.formats import declarations
from tests.formats.fixtures import FOLDER, back_up_continuously, pack, set_clock, single_node, three_nodes, use_release
from tests.formats.story import START, START_MS, Caller, read_story, write_story
from tests.harness.process import NodeProcess
from tests.harness.releases import ROOT, release_tree
from wheelsched.model.formats import NEWEST_FORMAT


def _wait_for_continuous_backup(api: Caller) -> None:
    """Wait until every group's backup has reached the present."""
    now = datetime.fromisoformat(api.ok("POST", "/v1/jobs", {"queue": "last"})["created_at"])

    def is_covered() -> bool:
        until = api.ok("GET", "/v1/backups/continuous")["restorable_until"]
        return until is not None and datetime.fromisoformat(until) > now

    wait_until(is_covered, timeout_s=120, every_s=0.2)


def _tell(api: Caller, folder: Path, format_version: int, tree: Path | None, halfway: Callable[[], None] = lambda: None) -> dict[str, Any]:
    began_s = time.monotonic()
    held = write_story(api, format_version, tree, halfway=halfway)
    answers = read_story(api, held, format_version)
    if format_version >= 3:
        _wait_for_continuous_backup(api)
    api.ok("POST", "/v1/backups", {"path": str(folder / "backup")})
    # The kill follows at once, so these jobs are still in the log's unapplied tail on some replicas.
    last = api.ok("POST", "/v1/jobs:batch", {"jobs": [{"queue": "last", "idempotency_key": f"last-{n}", "payload": n} for n in range(20)]})
    ended_ms = START_MS + int((time.monotonic() - began_s) * 1_000) + 1_000
    return {"held": held, "answers": answers, "last": [item["job"]["job_id"] for item in last["results"]], "ended_ms": ended_ms}


def _rewind(node: NodeProcess, clock: Path) -> str:
    """Run a node on a clock that is a month ahead, and rewind it. Return a job whose delay began under the wrong clock.

    This comes before the continuous backup, which would otherwise get a second timeline.
    """
    set_clock([clock], START_MS + 30 * 86_400_000)
    api = Caller(node.start())
    job_id = api.create("rewound", delay_s=3_000)
    set_clock([clock], START_MS - 300_000)
    wait_until(lambda: api.ok("POST", "/v1/cluster:rewind", {})["groups"] > 0)
    wait_until(lambda: api.ok("GET", f"/v1/jobs/{job_id}")["fire_at"] < "2027-01-06")
    node.terminate()
    return job_id


def _run_early(node: NodeProcess, clock: Path) -> str:
    """Let a clock that is half an hour ahead start a schedule's run, and discard that run after the rewind. Return its scheduled time."""
    api = Caller(node.start())
    api.ok("PUT", "/v1/schedules/ran-early", {"cron": "40 9 * * *", "job_template": {"queue": "ran-early"}})
    set_clock([clock], START_MS + 30 * 60_000)
    (run,) = api.claim("ran-early")
    api.end(run, "succeeded")
    set_clock([clock], START_MS - 180_000)
    wait_until(lambda: api.ok("GET", f"/v1/jobs/{run['job_id']}")["finished_at"] < START, timeout_s=90)
    api.ok("POST", f"/v1/jobs/{run['job_id']}:discard", {"finished": True})
    node.terminate()
    return str(run["scheduled_for"])


def record(format_version: int, tree: Path | None, target: Path, folder: Path) -> None:
    clock = folder / "clock"
    node = single_node(folder / "single", settings={"clock.offset_file": str(clock)})
    cluster = three_nodes(folder / "cluster")
    backups = ["backup", "continuous"] if format_version >= 3 else ["backup"]
    for each in (node, *cluster.nodes.values()) if tree is not None else ():
        use_release(each, tree, format_version)
    try:
        rewound = {"rewound": _rewind(node, clock)} if format_version >= 8 else {}
        if format_version >= 9:
            rewound["early_run"] = _run_early(node, clock)
        for each in (node, *cluster.nodes.values()) if format_version >= 3 else ():
            back_up_continuously(each)
        set_clock([clock], START_MS - 60_000)
        api = Caller(node.start())
        set_clock([clock], START_MS)
        story = _tell(api, folder / "single", format_version, tree)
        node.kill()
        story["held"] |= rewound
        pack(folder / "single", ["n1", *backups], story, target / "single.tar.xz")

        clocks = [cluster.clock_file(name) for name in cluster.names]
        set_clock(clocks, START_MS - 60_000)
        cluster.start()
        set_clock(clocks, START_MS)

        def lose_one_node() -> None:
            """Leave n1 far behind, and let the others elect new leaders for its groups."""
            cluster.nodes["n1"].kill()
            cluster.wait("new leaders", lambda: len(cluster.leaders()) == cluster.group_count)

        story = _tell(Caller(cluster.nodes["n2"].url), folder / "cluster", format_version, tree, lose_one_node)
        cluster.kill()
        pack(folder / "cluster", [*cluster.names, *backups], story, target / "cluster.tar.xz")
    finally:
        node.kill()
        cluster.kill()


def record_declarations(tree: Path | None, target: Path) -> None:
    command = [sys.executable, "-P", declarations.__file__]
    (target / declarations.FILE_NAME).write_bytes(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(tree or ROOT)}))


def main() -> None:
    format_version, tree = (int(sys.argv[1]), release_tree(sys.argv[2])) if sys.argv[1:] else (NEWEST_FORMAT, None)
    target = FOLDER / str(format_version)
    if (target / "cluster.tar.xz").exists():
        print(f"Format {format_version} is already recorded. Its fixtures never change.")
        return
    target.mkdir(exist_ok=True)
    record_declarations(tree, target)
    with tempfile.TemporaryDirectory() as folder:
        record(format_version, tree, target, Path(folder))
    print(f"Recorded format {format_version} in {target}.")


if __name__ == "__main__":
    main()
