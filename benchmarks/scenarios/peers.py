"""Compare the throughput of wheelsched with its peers: `make peers`, or `make peers ARGS="--rounds 1 --jobs 5000"`.

Each system is called through its own client library, from one producer process and one worker process whose handler does nothing.
Every measurement gets a new server on loopback, which fsyncs before it responds. The systems take turns within a round, so a change in
the machine's speed affects them all, and each figure is the median of the rounds.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from benchmarks.baselines.postgres import binaries
from benchmarks.harness.common import machine_line, print_table, temporary_directory
from benchmarks.peers import PACKAGES
from benchmarks.peers.measurements import SINGLE_CALLERS, measure_burst, measure_drain, measure_enqueue, measure_in_turn, measure_run
from benchmarks.peers.systems import BASELINE, BULLMQ, GRAPHILE, OURS, REDIS, TYPESCRIPT, System, Untuned, all_systems, python_of
from tests.harness import typescript
from tests.harness.typescript import has_node

# The backlog is this many times `--jobs`, unless its size is given.
BACKLOG_FACTOR: Final = 30


class Load(NamedTuple):
    """A row of the comparison.

    Attributes:
        peer: The system that `floor` and `aim` are multiples of.
        floor: The lowest acceptable ratio to the peer. If it is None, the rate must instead be at least `gain` times the baseline's.
        others: The systems that are also measured, unless only the goals are wanted.
        has_typescript: Whether the TypeScript SDK is measured too. Its driver has no worker.
    """

    name: str
    measure: Callable[[System, str], float]
    peer: str
    floor: float | None
    aim: float
    others: Sequence[str] = ()
    has_typescript: bool = False
    gain: float = 1.0


Rates = Mapping[str, Sequence[float]]  # by system, with a rate for each round


def all_loads(given: argparse.Namespace) -> list[Load]:
    backlog_jobs, callers = given.backlog_jobs or BACKLOG_FACTOR * given.jobs, f"{SINGLE_CALLERS} concurrent callers"
    singles, batches = partial(measure_enqueue, jobs=given.single_jobs, batch=1), partial(measure_enqueue, jobs=given.jobs)
    in_turn = partial(measure_in_turn, jobs=given.blocking_jobs)
    burst = partial(measure_burst, jobs=given.burst_jobs, slack=given.slack)
    bulk = partial(Load, peer=GRAPHILE, floor=None, aim=1.2, others=[BULLMQ])
    single = partial(Load, peer=BULLMQ, others=[GRAPHILE])
    return [
        single(f"enqueue one at a time, {callers}", singles, floor=None, aim=2.0, has_typescript=True),
        single(f"enqueue with one request each, {callers}", partial(singles, command="enqueue_unbatched"), floor=0.8, aim=1.2),
        Load(
            f"enqueue with a connection each, {callers}", partial(singles, command="enqueue_apart"), BULLMQ, 0.8, 1.2, has_typescript=True
        ),
        Load(f"delay_async without app.using, {callers}", partial(singles, command="delay_async"), BULLMQ, 0.6, 1.2),
        single("one blocking create after another", partial(in_turn, command="in_turn"), floor=None, aim=0.65, has_typescript=True),
        Load("one blocking delay after another", partial(in_turn, command="delay"), BULLMQ, None, 0.65, gain=1.05),
        Load("one Celery delay after another", partial(in_turn, command="celery"), REDIS, None, 0.7, gain=1.05),
        single("enqueue one at a time, and run", partial(measure_run, jobs=given.single_jobs, batch=1), floor=1.3, aim=2.0),
        bulk("enqueue in batches of 100", partial(batches, batch=100), aim=2.0),
        bulk("enqueue in batches of 1,000", partial(batches, batch=1_000), aim=2.0),
        bulk("enqueue in batches of 1,000, and run", partial(measure_run, jobs=given.jobs, batch=1_000)),
        bulk(f"start {given.burst_jobs:,} jobs that are due at once", burst, aim=1.5),
        bulk(f"drain a backlog of {backlog_jobs:,} jobs", partial(measure_drain, jobs=backlog_jobs), aim=1.0),
    ]


def find_missing() -> Iterator[str]:
    if not has_node():
        yield "Node.js 26 or later, with npm"
    if not all((PACKAGES / name).is_dir() for name in ("bullmq", "graphile-worker")):
        yield "the npm packages of BullMQ and Graphile Worker, which `make peers` installs"
    if not (typescript.SDK / "node_modules").is_dir():
        yield "the TypeScript SDK's compiler, which `make peers` installs"
    if not shutil.which("redis-server"):
        yield "redis-server (on Debian: apt-get install redis-server)"
    if binaries() is None:
        yield "the PostgreSQL server programs (on Debian: apt-get install postgresql)"


def measure_all(loads: Sequence[Load], systems: Mapping[str, System], *, rounds: int, goals_only: bool) -> dict[str, Rates]:
    """Return the rates of each load, by its name."""
    rates: dict[str, dict[str, list[float]]] = {load.name: defaultdict(list) for load in loads}
    for number in range(1, rounds + 1):
        for load in loads:
            names = {OURS, BASELINE, load.peer, *(() if goals_only else load.others), *([TYPESCRIPT] if load.has_typescript else ())}
            for system in (system for name, system in systems.items() if name in names):
                with system.server() as address:
                    os.sync()  # the measured fsyncs must not wait for the writes that set up the server
                    rate = load.measure(system, address)
                rates[load.name][system.name].append(rate)
                print(f"round {number}, {load.name}, {system.name}: {rate:,.0f} jobs/s", file=sys.stderr)
    return dict(rates)


def report_rates(loads: Sequence[Load], rates: Mapping[str, Rates]) -> None:
    """Print the median rate of each load and system, with the range of its rounds."""

    def shown(each: Sequence[float] | None) -> str:
        return f"{median(each):,.0f} ({min(each):,.0f} to {max(each):,.0f})" if each else "-"

    names = [name for name in (OURS, BASELINE, TYPESCRIPT, BULLMQ, GRAPHILE, REDIS) if any(name in each for each in rates.values())]
    cells = [(load.name, *(shown(rates[load.name].get(name)) for name in names)) for load in loads]
    print_table("wheelsched beside its peers", ("jobs per second", *names), cells, right=range(1, len(names) + 1))


def report_ratios(loads: Sequence[Load], rates: Mapping[str, Rates]) -> int:
    """Print the ratios of the medians beside their goals, and return how many are below their floor."""
    cells, missed = [], 0
    for load in loads:
        medians = {name: median(each) for name, each in rates[load.name].items()}
        ratios = [
            medians[name] / medians[other] if name in medians and other in medians else None
            for name, other in ((OURS, load.peer), (BASELINE, load.peer), (TYPESCRIPT, load.peer), (OURS, BASELINE))
        ]
        judged, floor = (ratios[-1], load.gain) if load.floor is None else (ratios[0], load.floor)
        verdict = "-" if judged is None else "ok" if judged >= floor else "BELOW"
        missed += verdict == "BELOW"
        shown = ["-" if ratio is None else f"{ratio:.2f}" for ratio in ratios]
        own_floor = BASELINE if load.gain == 1 else f"{BASELINE}+{load.gain - 1:.0%}"
        cells.append((load.name, load.peer, *shown, load.floor or own_floor, load.aim, verdict))
    columns = ("load", "peer", f"{OURS} to peer", f"{BASELINE} to peer", "TypeScript to peer", f"{OURS} to {BASELINE}", "floor", "aim", "")
    print_table("ratios of the medians", columns, cells, right=range(2, len(columns) - 1))
    print(f"{missed} of {len(loads)} ratios are below their floor")
    return missed


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is less than 1")
    return int(text)


def checkout(text: str) -> Path:
    path = Path(text).resolve()
    if not (path / "wheelsched").is_dir() or not Path(python_of(path)).exists():
        raise argparse.ArgumentTypeError(f"{text} is not a checkout with a .venv; run `make test` in it")
    return path


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare the throughput of wheelsched with BullMQ, Graphile Worker and Celery on Redis.")
    parser.add_argument("--rounds", type=positive, default=3, help="how often to measure each system; medians are reported (3)")
    parser.add_argument("--jobs", type=positive, default=20_000, help="jobs in each load that enqueues batches (20,000)")
    parser.add_argument("--single-jobs", type=positive, default=10_000, help="jobs in each load of concurrent callers (10,000)")
    parser.add_argument("--blocking-jobs", type=positive, default=2_000, help="jobs in each load that has one caller (2,000)")
    parser.add_argument("--burst-jobs", type=positive, default=10_000, help="jobs that are due at once (10,000)")
    parser.add_argument("--backlog-jobs", type=positive, help=f"jobs in the backlog that is drained ({BACKLOG_FACTOR} times --jobs)")
    parser.add_argument("--slack", type=positive, default=1, help="multiply the time allowed for enqueueing the burst")
    parser.add_argument("--only", nargs="+", default=[""], metavar="TEXT", help="run only the loads whose names contain such a text")
    parser.add_argument("--baseline", type=checkout, metavar="PATH", help="also measure the node and Python SDK of this checkout")
    parser.add_argument("--goals-only", action="store_true", help="of the peers, measure only the one that a load's goal names")
    parser.add_argument("--no-typescript", action="store_true", help="do not measure the TypeScript SDK")
    parser.add_argument("--untuned", action="store_true", help="use tokens, TLS, functions, the caller's own keys and payloads of 10 kB")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a ratio is below its floor")
    given = parser.parse_args()
    loads = all_loads(given)
    for text in given.only:
        if not any(text in load.name for load in loads):
            parser.error(f"no load's name contains {text!r}; the loads are: {'; '.join(load.name for load in loads)}")
    loads = [load for load in loads if any(text in load.name for text in given.only)]
    if missing := list(find_missing()):
        sys.exit("error: this comparison also needs\n" + "\n".join(f"  - {item}" for item in missing))
    with temporary_directory() as folder:
        systems = all_systems(given.baseline, Untuned(folder) if given.untuned else None)
        if given.no_typescript:
            del systems[TYPESCRIPT]
        elif any(load.has_typescript for load in loads):
            typescript.run("npm", "run", "build", cwd=typescript.SDK)
        rates = measure_all(loads, systems, rounds=given.rounds, goals_only=given.goals_only)
    print(machine_line())
    report_rates(loads, rates)
    return 1 if report_ratios(loads, rates) and given.check else 0


if __name__ == "__main__":
    sys.exit(main())
