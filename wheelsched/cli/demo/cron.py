"""The cron demo: two workers run one crontab, one is killed in the middle of a command, and every run is accounted for."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import Popen
from typing import Final

from wheelsched.cli.demo.processes import START_S, log_file, node_process, running_process, tail, wait_for_workers
from wheelsched.cli.shared.errors import CommandFailed
from wheelsched.cli.shared.output import Output
from wheelsched.client import Client, Job
from wheelsched.commands.sessions import live_groups

_LINES: Final = (
    '@every 1s  echo "$WHEELSCHED_JOB_ID $MACHINE" >> starts',
    '@yearly    echo "$WHEELSCHED_JOB_ID $MACHINE" >> starts; echo "$MACHINE $$" > backup; sleep 600',
)
_RUNS_PER_PHASE: Final = 10
_LEASE_S: Final = 10


def run_cron_demo(folder: Path, output: Output, *, pace: float) -> bool:
    """Run the demo and print its report. Return whether every run is accounted for. A `pace` below 1 waits for fewer runs."""
    (folder / "crontab").write_text("\n".join([f"HOME={folder}", *_LINES, ""]), encoding="utf-8")
    output.say("two workers, a and b, run `wheelsched crontab` with these lines:", *(f"  {line}" for line in _LINES))
    with (
        node_process(folder, port=0) as node,
        Client(node.url) as client,
        _worker(node.url, folder, 0, "a") as first,
        _worker(node.url, folder, 1, "b") as second,
    ):
        wait_for_workers([node.url], 2, folder)
        _wait_runs(folder, _RUNS_PER_PHASE * pace)
        ticks, backups = sorted(client.schedules.list(), key=lambda schedule: schedule.cron is not None)
        backup = client.schedules.run(backups.name)
        _wait(lambda: _rows(folder / "backup"), folder)
        ((victim, pid),) = _rows(folder / "backup")
        {"a": first, "b": second}[victim].kill()
        output.say(f"started the long command by hand, and killed its worker, {victim}, with kill -9")
        _wait(lambda: not live_groups([int(pid)]), folder)
        output.say("its command has been stopped; the other worker carries on")
        _wait_runs(folder, _RUNS_PER_PHASE * pace)
        _wait(lambda: client.jobs.get(backup.job_id).status == "DEAD", folder)
        client.schedules.pause(ticks.name)
        _wait(lambda: not client.jobs.list(queue="cron", status=("QUEUED", "RUNNING", "RETRYING")).items, folder)
        jobs = [job for job in client.jobs.list(queue="cron", limit=1000) if job.status != "SCHEDULED"]
    return _report(output, jobs, _rows(folder / "starts"))


@contextmanager
def _worker(url: str, folder: Path, number: int, machine: str) -> Iterator[Popen[str]]:
    command = [sys.executable, "-m", "wheelsched.cli", "crontab", "cron", str(folder / "crontab"), "--url", url]
    command += ["--zone", "UTC", "--grace", "1s", "--lease-s", str(_LEASE_S)]
    with log_file(folder / f"worker-{number}.log") as log, running_process(command, log, log, {"MACHINE": machine}) as process:
        yield process


def _rows(path: Path) -> list[list[str]]:
    return [line.split() for line in path.read_text(encoding="utf-8").splitlines()] if path.exists() else []


def _wait_runs(folder: Path, count: float) -> None:
    wanted = len(_rows(folder / "starts")) + count
    _wait(lambda: len(_rows(folder / "starts")) >= wanted, folder)


def _wait(condition: Callable[[], object], folder: Path) -> None:
    give_up_s = time.monotonic() + 2 * START_S
    while not condition():
        if time.monotonic() > give_up_s:
            raise CommandFailed(f"the workers made no progress: {tail(folder / 'worker-0.log')}")
        time.sleep(0.2)


def _report(output: Output, jobs: list[Job], starts: list[list[str]]) -> bool:
    """Compare the node's history with what the commands themselves have written."""
    counts, machines = Counter(job_id for job_id, _ in starts), Counter(machine for _, machine in starts)
    succeeded = sum(job.status == "SUCCEEDED" and job.job_id in counts for job in jobs)
    dead = [job.last_error["type"] for job in jobs if job.status == "DEAD"]
    # A worker cancels a run that is so late that the next one is due.
    skipped = sum(job.status in ("SKIPPED", "CANCELLED") and job.job_id not in counts for job in jobs)
    run_count = len(counts.keys() | {job.job_id for job in jobs})
    lost, twice = run_count - succeeded - len(dead) - skipped, sum(count > 1 for count in counts.values())
    is_good = not lost and not twice and set(dead) == {"worker_lost"}
    totals = {"runs": run_count, "succeeded": succeeded, "skipped": skipped, "lost": lost, "run_twice": twice}
    output.result(
        {"good": is_good, **totals, "dead_letters": dead},
        f"{run_count} runs: {succeeded} succeeded, {len(dead)} interrupted, {skipped} skipped, {lost} lost, {twice} started twice",
        f"worker a started {machines['a']}, and worker b started {machines['b']}",
        f"dead letters, which run again only if you redrive them: {', '.join(dead)}",
    )
    return is_good
