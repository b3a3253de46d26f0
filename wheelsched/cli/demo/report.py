"""Check what happened to the demo's jobs, and present the results as a table and charts."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from rich.console import Console, Group
from rich.panel import Panel
from rich.text import Text

from wheelsched.cli.demo.workload import FAILING_CALLBACK, KIND_BY_NAME, RECEIVER_FAILURES, DemoJobKind, label_of
from wheelsched.cli.jobs import flows
from wheelsched.cli.queues import seconds
from wheelsched.cli.shared.output import table_lines

# The outcomes that justify another attempt. A success, fatal failure or cancellation ends the job.
_CAUSES: Final = frozenset({"retryable_failure", "lease_expired", "timed_out", "released"})
_BAR: Final = 44


@dataclass(frozen=True, slots=True)
class HandlerStart:
    """A record of one start of a job's handler. The worker writes it, so it is independent of the node that is being checked."""

    job_id: str
    attempt: int
    at_s: float


@dataclass(frozen=True, slots=True)
class Outage:
    """The demo's outage: the Unix times of the kill, the restart and the return of service (`ready_s`).

    In the cluster demo, service returns when other nodes take over. `node` is the killed node's name, `groups` is how many groups it led,
    and `back_s` is when it was ready again.

    `era` is 0, except in the region demo, in which all active nodes are killed and the standby nodes are promoted.
    """

    killed_s: float
    restarted_s: float
    ready_s: float
    node: str = ""
    groups: int = 0
    back_s: float = 0.0
    era: int = 0

    @property
    def start_s(self) -> float:
        """Return the seconds from the restart until the node was ready."""
        return (self.back_s or self.ready_s) - self.restarted_s

    def marks(self) -> list[tuple[float, str, str]]:
        """Return the events to mark on the charts, as (time, label, style)."""
        if self.era:
            return [
                (self.killed_s, f"kill -9 of {self.node}", "bold red"),
                (self.ready_s, "the standby nodes have taken over", "bold green"),
            ]
        if not self.node:
            return [(self.killed_s, "kill -9", "bold red"), (self.ready_s, "ready again", "bold green")]
        return [
            (self.killed_s, f"kill -9 of {self.node}, which led {self.groups} groups", "bold red"),
            (self.ready_s, "new leaders elected", "bold green"),
            (self.back_s, f"{self.node} is back", "green"),
        ]


@dataclass(slots=True)
class JobOutcome:
    """An acknowledged job as the node reports it at the end of the demo. `job` is None if the node does not know it."""

    kind: DemoJobKind
    job_id: str
    job: dict[str, Any] | None
    attempts: list[dict[str, Any]]
    runs: list[HandlerStart]

    @property
    def lost(self) -> bool:
        """Return whether the job is missing, unfinished, or finished with an unexpected status."""
        return self.job is None or self.job["status"] != self.kind.ends

    @property
    def run_twice(self) -> bool:
        """Return whether the handler ran without cause: twice for one attempt, or again after an attempt that ended the job."""
        outcomes = [attempt["outcome"] for attempt in self.attempts]
        released = outcomes.count("released")
        numbers = Counter(run.attempt for run in self.runs)
        # A released attempt is not counted, so the next attempt reuses its number.
        repeated = sum(count - 1 for count in numbers.values()) > released
        return repeated or len(self.runs) > len(outcomes) or any(outcome not in _CAUSES for outcome in outcomes[:-1])

    @property
    def fire_at_s(self) -> float:
        assert self.job is not None
        return datetime.fromisoformat(self.job["fire_at"]).timestamp()

    @property
    def lateness_s(self) -> float | None:
        """Return the seconds from `fire_at` to the first start, or None if the job never started."""
        if self.job is None or not self.runs:
            return None
        return min(run.at_s for run in self.runs) - self.fire_at_s


@dataclass(slots=True)
class DemoResults:
    """The results of a demo run: what happened to every job, and the outage."""

    finished: list[JobOutcome]
    outage: Outage
    start_s: float
    replayed: int
    replay_mistakes: int
    unknown_jobs: int
    flow: dict[str, Any]  # the flow as the node reports it; its tasks' jobs are in `finished`
    # A forced promotion may lose the last moments. These count the creates and the starts of jobs that had to be repeated for that reason.
    creates_lost: int = 0
    starts_lost: int = 0
    by_kind: dict[str, list[JobOutcome]] = field(init=False)

    def __post_init__(self) -> None:
        grouped: dict[str, list[JobOutcome]] = defaultdict(list)
        for one in self.finished:
            grouped[one.kind.name].append(one)
        self.by_kind = {name: grouped[name] for name in KIND_BY_NAME if name in grouped}

    @property
    def expected_on_time(self) -> list[JobOutcome]:
        """Return all jobs except those that a circuit breaker delays on purpose."""
        return [one for one in self.finished if one.kind is not FAILING_CALLBACK]

    @property
    def lost(self) -> int:
        return sum(one.lost for one in self.finished)

    @property
    def run_twice(self) -> int:
        return sum(one.run_twice for one in self.finished)

    @property
    def good(self) -> bool:
        return self.flow["status"] == "SUCCEEDED" and not (self.lost or self.run_twice or self.replay_mistakes or self.unknown_jobs)

    def outcomes(self, job_id: object) -> list[str]:
        return [attempt["outcome"] for one in self.finished if one.job_id == job_id for attempt in one.attempts]

    def during_outage(self, one: JobOutcome) -> bool:
        """Return whether the job was due during the outage, which includes one that had not started when the outage began."""
        if one.job is None or one.kind is FAILING_CALLBACK:  # The latter waits for its receiver anyway.
            return False
        return one.fire_at_s <= self.outage.ready_s and one.fire_at_s + (one.lateness_s or 0) >= self.outage.killed_s

    def lateness(self, jobs: Iterable[JobOutcome], *, during_outage: bool) -> list[float]:
        """Return the sorted lateness, in seconds, of the jobs that were due during the outage, or of the others."""
        chosen = (one.lateness_s for one in jobs if self.during_outage(one) is during_outage)
        return sorted(late for late in chosen if late is not None)

    def document(self) -> dict[str, Any]:
        """Return the results as JSON."""
        kinds = {
            name: {
                "created": len(jobs),
                "succeeded": _count(jobs, "SUCCEEDED"),
                "dead": _count(jobs, "DEAD"),
                "attempts": sum(len(one.attempts) for one in jobs),
                "lost": sum(one.lost for one in jobs),
                "run_twice": sum(one.run_twice for one in jobs),
                "lateness_s": _summary(self.lateness(jobs, during_outage=False)),
            }
            for name, jobs in self.by_kind.items()
        }
        return {
            "good": self.good,
            "kinds": kinds,
            "flow": {name: self.outcomes(task["job_id"]) for name, task in self.flow["tasks"].items()},
            "lost": self.lost,
            "run_twice": self.run_twice,
            "keys_repeated": self.replayed,
            "keys_created_twice": self.replay_mistakes,
            "jobs_nobody_asked_for": self.unknown_jobs,
            "outage_s": round(self.outage.ready_s - self.outage.killed_s, 3),
            "restart_to_ready_s": round(self.outage.start_s, 3),
            "late_during_outage_s": _summary(self.lateness(self.expected_on_time, during_outage=True)),
        } | ({"era": self.outage.era, "creates_lost": self.creates_lost, "starts_lost": self.starts_lost} if self.outage.era else {})


def read_runs(folder: Path) -> dict[str, list[HandlerStart]]:
    """Read the workers' records of handler runs, keyed by job id."""
    runs: dict[str, list[HandlerStart]] = defaultdict(list)
    for path in sorted(folder.glob("runs-*.jsonl")):
        for line in path.read_text(encoding="utf-8").splitlines():
            note = json.loads(line)
            runs[note["job_id"]].append(HandlerStart(note["job_id"], note["attempt"], note["at_s"]))
    return runs


def _count(jobs: Iterable[JobOutcome], status: str) -> int:
    return sum(one.job is not None and one.job["status"] == status for one in jobs)


def quantile(ordered: list[float], q: float) -> float | None:
    """Return a quantile by the nearest-rank method, or None for an empty list."""
    return ordered[min(len(ordered) - 1, int(q * len(ordered)))] if ordered else None


def _summary(ordered: list[float]) -> dict[str, float | None]:
    rounded = [round(late, 4) for late in ordered]
    return {"p50": quantile(rounded, 0.5), "p99": quantile(rounded, 0.99), "max": rounded[-1] if rounded else None}


def print_report(account: DemoResults, screen: Console) -> None:
    screen.print()
    screen.print(_table(account))
    screen.print()
    screen.print(_flow(account))
    screen.print(_histogram(account))
    screen.print(_timeline(account))
    screen.print(_verdict(account))


def _table(account: DemoResults) -> Group:
    rows: list[tuple[object, ...]] = []
    groups = [(label_of(name), jobs) for name, jobs in account.by_kind.items() if name != FAILING_CALLBACK.name]
    groups += [
        ("all of the above", account.expected_on_time),
        (f"{label_of(FAILING_CALLBACK.name)} *", account.by_kind[FAILING_CALLBACK.name]),
    ]
    for name, jobs in groups:
        late = account.lateness(jobs, during_outage=False)
        rows.append(
            (
                name,
                len(jobs),
                _count(jobs, "SUCCEEDED"),
                _count(jobs, "DEAD"),
                sum(len(one.attempts) for one in jobs),
                sum(one.lost for one in jobs),
                sum(one.run_twice for one in jobs),
                seconds(quantile(late, 0.5)),
                seconds(quantile(late, 0.99)),
                seconds(late[-1] if late else None),
            )
        )
    columns = ("KIND", ">CREATED", ">SUCCEEDED", ">DEAD", ">ATTEMPTS", ">LOST", ">REPEATS", ">LATE P50", ">LATE P99", ">LATE MAX")
    return Group(
        Text("Every job accounted for", style="italic"),
        Text.from_ansi("\n".join(table_lines(columns, rows)), no_wrap=True),
        Text(
            f"* These callbacks wait on purpose. Their receiver returns 503 to its first {RECEIVER_FAILURES} requests, so a circuit "
            "breaker holds them until it recovers. The lateness figures below leave them out."
        ),
        Text(
            "lateness: time from fire_at to the start of the handler, for jobs due while "
            + ("every group had a leader" if account.outage.node else "the node was up"),
            style="dim",
        ),
    )


def _flow(account: DemoResults) -> Panel:
    rows = [
        (name, status, after, ", ".join(account.outcomes(job))) for name, status, _, job, after in flows.task_rows(account.flow["tasks"])
    ]
    lines = Text.from_ansi("\n".join(table_lines(("TASK", "STATUS", "AFTER", "ATTEMPTS"), rows)), no_wrap=True)
    return Panel(lines, title=f"A flow that ran during the crash: {account.flow['status']}", title_align="left", expand=False)


_BOUNDS: Final = (
    (0.002, "under 2 ms"),
    (0.005, "2 to 5 ms"),
    (0.01, "5 to 10 ms"),
    (0.02, "10 to 20 ms"),
    (0.05, "20 to 50 ms"),
    (0.1, "50 to 100 ms"),
    (0.5, "0.1 to 0.5 s"),
    (1.0, "0.5 to 1 s"),
    (5.0, "1 to 5 s"),
    (float("inf"), "over 5 s"),
)


def _histogram(account: DemoResults) -> Panel:
    up, down = Counter[str](), Counter[str]()
    for counts, during in ((up, False), (down, True)):
        for late in account.lateness(account.expected_on_time, during_outage=during):
            counts[next(name for bound, name in _BOUNDS if late < bound)] += 1
    most = max([1, *(up + down).values()])
    lines = Text()
    for _, name in _BOUNDS:
        lines.append(f"{name:>13} ")
        lines.append("█" * _cells(up[name], most), style="green")
        lines.append("█" * _cells(down[name], most), style="red")
        lines.append(f" {up[name] + down[name] or ''}\n")
    lines.append(
        "green: due while every group had a leader; red: due while some had none"
        if account.outage.node
        else "green: due while the node was up; red: due while it was down",
        style="dim",
    )
    return Panel(lines, title="Lateness", title_align="left", expand=False)


def _cells(count: int, most: int) -> int:
    return max(1, round(_BAR * count / most)) if count else 0


def _timeline(account: DemoResults) -> Panel:
    starts: Counter[int] = Counter()
    worst: dict[int, float] = {}
    for one in account.finished:
        late = one.lateness_s
        if late is not None and one.kind is not FAILING_CALLBACK:
            second = int(one.fire_at_s + late - account.start_s)
            worst[second] = max(worst.get(second, 0.0), late)
        for run in one.runs:
            starts[int(run.at_s - account.start_s)] += 1
    most = max([1, *starts.values()])
    killed, ready = (int(at - account.start_s) for at in (account.outage.killed_s, account.outage.ready_s))
    marks: dict[int, list[tuple[str, str]]] = defaultdict(list)
    for at_s, what, style in account.outage.marks():
        marks[int(at_s - account.start_s)].append((what, style))
    lines = Text()
    for second in range(max([*starts, *worst, *marks]) + 1):
        down = killed <= second <= ready
        lines.append(f"{second:>4} s ", style="red" if down else "")
        lines.append("█" * _cells(starts[second], most), style="cyan")
        lines.append(f" {starts[second] or ''}")
        if second in worst:
            lines.append(f"  worst lateness: {seconds(worst[second])}", style="red" if down else "dim")
        for what, style in marks[second]:
            lines.append(f"  <- {what}", style=style)
        lines.append("\n")
    return Panel(lines, title="Starts per second", title_align="left", expand=False)


def _verdict(account: DemoResults) -> Text:
    down = account.lateness(account.expected_on_time, during_outage=True)
    outage = account.outage
    text = Text()
    if outage.era:
        text.append(f"{outage.node} were killed; the standby nodes were ready {outage.start_s:.1f} s after the command to promote them\n")
        text.append(f"{len(down)} jobs came due in between, the last one started {seconds(down[-1] if down else 0.0)} late\n")
        text.append(
            f"{account.creates_lost} creates and {account.starts_lost} starts had not reached the standby nodes, and were repeated\n"
        )
    elif outage.node:
        text.append(
            f"{outage.node} was killed while leading {outage.groups} groups; failover took {outage.ready_s - outage.killed_s:.1f} s "
            f"and it was back after {outage.back_s - outage.killed_s:.1f} s (ready {outage.start_s:.1f} s after its restart)\n"
        )
        text.append(f"{len(down)} jobs came due without a leader, the last one started {seconds(down[-1] if down else 0.0)} late\n")
    else:
        text.append(
            f"node down for {outage.ready_s - outage.killed_s:.1f} s (ready {outage.start_s:.1f} s after its "
            f"restart); {len(down)} jobs came due in that time, the last one started {seconds(down[-1] if down else 0.0)} late\n"
        )
    expired = sum(attempt["outcome"] == "lease_expired" for one in account.finished for attempt in one.attempts)
    text.append(f"{expired} attempts lost their lease in the outage and were retried\n")
    text.append(
        f"{account.replayed} create requests were repeated with their idempotency key: {account.replay_mistakes} made a second job\n"
    )
    if account.good:
        text.append(f"{len(account.finished)} jobs, 0 lost, 0 unexpected repeats", style="bold green")
    else:
        text.append(
            f"{account.lost} lost, {account.run_twice} unexpected repeats, {account.replay_mistakes} created twice, "
            f"{account.unknown_jobs} never requested",
            style="bold red",
        )
        for one in [one for one in account.finished if one.lost or one.run_twice][:10]:
            status = "unknown to the node" if one.job is None else one.job["status"]
            outcomes = ", ".join(attempt["outcome"] for attempt in one.attempts) or "none"
            text.append(f"\n  {one.job_id} ({label_of(one.kind.name)}): {status}; attempts: {outcomes}; runs: {len(one.runs)}")
    return text


_COLOURS: Final = (
    "tab:blue",
    "tab:orange",
    "tab:green",
    "tab:red",
    "tab:purple",
    "tab:brown",
    "tab:pink",
    "tab:gray",
    "tab:olive",
    "tab:cyan",
    "black",
    "gold",
)


def draw_lateness(account: DemoResults, path: Path) -> bool:
    """Save a chart of every job's lateness over time, with the outage shaded. Return False if matplotlib is not installed."""
    try:
        import matplotlib

        matplotlib.use("Agg")
        import matplotlib.pyplot as plt
    except ImportError:
        return False
    figure, axes = plt.subplots(figsize=(11, 5.5), dpi=120)
    at: Callable[[float], float] = lambda unix_s: unix_s - account.start_s  # noqa: E731
    outage = account.outage
    shaded = f"{outage.node} killed: {outage.groups} groups without a leader" if outage.node else "node killed"
    axes.axvspan(at(outage.killed_s), at(outage.ready_s), color="tab:red", alpha=0.13, label=shaded)
    if outage.back_s:
        axes.axvline(at(outage.back_s), color="tab:green", linestyle="--", linewidth=1, label=f"{outage.node} is back")
    for colour, (name, jobs) in zip(_COLOURS, account.by_kind.items(), strict=False):
        points = [(at(one.fire_at_s), max(late * 1_000, 0.1)) for one in jobs if (late := one.lateness_s) is not None]
        if points:
            due_s, late_ms = zip(*points, strict=True)
            axes.scatter(due_s, late_ms, s=14, color=colour, alpha=0.8, label=f"{label_of(name)} ({len(jobs)})")
    axes.set_yscale("log")
    axes.set_xlabel("fire_at, seconds since the start")
    axes.set_ylabel("lateness, ms (log)")
    axes.set_title(f"wheelsched demo: {len(account.finished)} jobs, {account.lost} lost, {account.run_twice} unexpected repeats")
    axes.grid(True, which="major", alpha=0.3)
    axes.legend(loc="upper right", fontsize=8)
    figure.tight_layout()
    figure.savefig(path)
    plt.close(figure)
    return True
