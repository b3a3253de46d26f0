"""Every scenario runs at a tiny size and prints its figures. Speed and memory goals are not judged.

A run is marked `soak` if it takes long, needs an extra program, or fails when a busy machine cannot create its jobs before they are due.
"""

import importlib
import math
import re
import runpy
import shutil
import subprocess
import sys
from typing import NamedTuple

import pytest

from benchmarks.baselines.postgres import binaries
from benchmarks.harness.aged import aged_tree
from benchmarks.harness.common import ROOT, end_group
from benchmarks.scenarios import bad_day, peers, scripts
from tests.harness.hosts import open_hosts
from tests.harness.typescript import need_node

pytestmark = pytest.mark.slow

NAMES = [script.stem for script in scripts()]
RUN_S_MAX = 900
SMALL_NEIGHBOURS = [f"{case.name}:{case.size // 100 + 1}" for case in bad_day.NEIGHBOURS]


def need_program(name):
    def need():
        if shutil.which(name) is None:
            pytest.skip(f"needs {name}")

    return need


def need_peers():
    if missing := list(peers.find_missing()):
        pytest.skip(f"needs {'; '.join(missing)}")


def need_postgres():
    if binaries() is None:
        pytest.skip("needs the PostgreSQL server programs")


def need_namespaces():
    with open_hosts(["one", "other"]):
        pass


def need_firewall():
    need_namespaces()
    need_program("nft")()


class Run(NamedTuple):
    """`figures` maps the name of a row to its first value, or to `POSITIVE` if that depends on the machine. `need` may skip the run."""

    command: str
    figures: dict
    soak: bool = False
    need: object = None


POSITIVE = object()


def measured(*names):
    return dict.fromkeys(names, POSITIVE)


RUNS = [
    Run("search --jobs 2000 --seconds 2", measured("a day by payload", "that page against 0.6.0", "peak memory by their end"), soak=True),
    Run("check --jobs 500", measured("old dead letters against none", "messages about them"), soak=True),
    Run(
        "check_tenants --tenants 5",
        measured("5 tenants, a waiting job: requests with --overdue") | {"5 tenants: extra requests for empty queues": 0},
        soak=True,
    ),
    Run("backlog fill --jobs 20000 --groups 2", measured("disk per job", "CPU per job", "CPU per job in the last twentieth")),
    Run(
        "backlog backup --jobs 5000 --groups 2",
        measured("rate of the first backup", "size of the first backup, per job", "rate of the restore"),
        soak=True,
    ),
    Run(
        "backlog copy --jobs 20000 --groups 4",
        measured("CPU to create a job", "rate of the copy", "precise p99 of two nodes", "precise p99 while they copy to a third"),
        soak=True,
    ),
    Run(
        "backlog cold --jobs 5000 --groups 2",
        measured("precise p99", "the same without the flexible jobs", "first page of one tenant's jobs"),
        soak=True,
    ),
    Run("backlog compact --jobs 5000 --groups 2", measured("precise p99 during the compaction", "freed"), soak=True),
    Run("backlog sweep --jobs 5000 --groups 2", measured("precise p99 just after a restart", "precise p99 later"), soak=True),
    Run("bad_day empty_polls:2 --nodes 1 --seconds 1", measured("empty_polls:2: p99", "empty_polls:2: the neighbour took"), soak=True),
    Run(
        f"bad_day {' '.join(SMALL_NEIGHBOURS)} --nodes 1 --seconds 1",
        measured(*(f"{case}: the neighbour took" for case in SMALL_NEIGHBOURS)),
        soak=True,
    ),
    Run(
        "bad_day machines --settle-s 0 --seconds 1", measured(*(f"{case}: p99" for case in bad_day.MACHINES)), soak=True, need=need_firewall
    ),
    Run(
        "celery_costs --tasks 20 --turns 1 --cluster",
        measured("published per s", "members of a group per s", "run per s", "latency, ms", "latency p99, ms", "requests per run"),
        soak=True,
        need=need_program("redis-server"),
    ),
    Run("memory small --jobs 1000", measured("384 MiB: peak", "CPU per job, small against large") | {"384 MiB: turns with a warning": 0}),
    Run("memory level --seconds 4", measured("2048 MiB: used at the end"), soak=True),
    Run("memory retries --jobs 1000 --limit-mib 160", measured("retries") | {"checks without the warning": 0}, soak=True),
    Run("memory release --jobs 100 --seconds 2", measured("used after the burst", "lateness, max"), soak=True),
    Run("memory waiting --jobs 10000 --kind fair --kind flow", measured("flow"), soak=True),
    Run(
        "cluster_cost --baseline . --rounds 1 --seconds 1 --tenants 10 --callers 2 --groups 4",
        measured("PostgreSQL: saturated rate", "idle CPU, to baseline", "CPU per job at 20 a second, to PostgreSQL"),
        soak=True,
        need=need_postgres,
    ),
    Run("conversion --jobs 5000", measured("elapsed time", "CPU time")),
    Run(
        "cpu_per_job --nodes 1 --rounds 1 --scale 0.02",
        measured(*(f"one node: {row}" for row in ("idle memory", "single-create", "single-life", "batch-create", "batch-life", "trickle"))),
        soak=True,
    ),
    Run(
        "cpu_per_job --nodes 3 --rounds 1 --scale 0.02 --own-keys",
        measured("3 nodes: single-life", "3 nodes: batch-life", "3 nodes: trickle, p99 lateness"),
        soak=True,
    ),
    Run(
        "failover --kills 1 --rolls 1 --groups 2",
        measured("kill to the last group's, max", "lateness in a rolling restart, max") | {"exit codes that are not 0": 0},
        soak=True,
    ),
    Run("instructions --loads single16+token drain100", measured("single16+token", "drain100"), soak=True, need=need_program("valgrind")),
    Run(
        "instructions 200 2",
        measured(*(f"{phase}, {way}" for phase in ("create", "claim and complete") for way in ("batches of 100", "one by one"))),
        soak=True,
        need=need_program("valgrind"),
    ),
    Run("fair_keys --jobs 3000", measured("restarted: the slowest of 30 new jobs", "running: ready jobs in memory"), soak=True),
    Run("job_key_instructions --keys 1000", measured('{"fair_keys": true}'), soak=True, need=need_program("valgrind")),
    Run(
        "fair_keys --jobs 2000 --capped",
        measured("lookup of a key with one job, 2,000 jobs", "running: the slowest of 30 new jobs"),
        soak=True,
    ),
    Run(
        "many_tenants burst --scale 0.01 --rounds 1",
        measured(
            *(f"{kind}: {row}, 10 tenants" for kind in ("https", "workers", "callbacks") for row in ("precise p99", "CPU per job")),
            "callbacks: precise p99, one tenant with a known host",
        ),
        soak=True,
    ),
    Run("many_tenants burst --scale 0.01 --rounds 1 --kinds https --beside .", measured("https: precise p99, ratio"), soak=True),
    Run(
        "many_tenants burst --scale 0.01 --rounds 1 --kinds gunicorn-http gunicorn-https --beside . --precise-only",
        measured("gunicorn-http: precise p99, ratio", "gunicorn-https: precise p99, ratio"),
        soak=True,
    ),
    Run("many_tenants idle --scale 0.01", measured("idle CPU of a node, 90 queues", "memory, 90 queues"), soak=True),
    Run(
        "many_tenants target --scale 0.01 --rates 10",
        measured("precise p99 at 10 creates a second", "the crowd's first start", "flexible rate", "memory of the largest node"),
        soak=True,
    ),
    Run("many_tenants target --scale 0.01 --rates 10 --rounds 1 --beside . --precise-only", measured("the crowd's p99, ratio"), soak=True),
    Run(
        "small_team --seconds 1 --jobs 3",
        measured("one node: idle CPU", "three nodes: memory", "BullMQ: from enqueue to start"),
        soak=True,
        need=need_peers,
    ),
    Run(
        "peers --rounds 1 --jobs 1000 --single-jobs 100 --blocking-jobs 20 --burst-jobs 100 --slack 3",
        measured("enqueue in batches of 100", "enqueue one at a time, and run", "start 100 jobs that are due at once"),
        soak=True,
        need=need_peers,
    ),
    Run(
        "peers --rounds 1 --single-jobs 100 --backlog-jobs 2000 --only request drain --untuned --baseline .",
        measured("enqueue with one request each, 32 concurrent callers", "drain a backlog of 2,000 jobs"),
        soak=True,
        need=need_peers,
    ),
    Run(
        "drain --jobs 1500 3000 --ready-queue-max 1000",
        measured("3,000 jobs: start to the first job", "3,000 jobs: CPU per job of the drain", "CPU per job, largest to smallest backlog"),
        soak=True,
    ),
    Run(
        "batches --jobs 1000 --sdk python",
        measured("Python, batch: rate", "Python: time, batch to plain", "Python, 1,000 jobs: resume, until a job runs"),
        soak=True,
        need=need_peers,
    ),
    Run(
        "scale --nodes 4 --groups 4 --only load",
        measured("idle, 4 nodes: messages per node", "burst, 4 nodes: entries per job", "lost zone: growth of messages per job"),
        soak=True,
    ),
    Run(
        "scale --nodes 4 --groups 4 --queues 12 --only upgrade --only tenants",
        measured("rolling upgrade, 4 nodes: jobs acknowledged and completed", "tenants' burst, 4 nodes: messages per job"),
        soak=True,
    ),
    Run(
        "sdk_instructions --jobs 100",
        measured("create, one blocking caller", "create in batches of 100", "work, 400 slots"),
        soak=True,
        need=need_program("valgrind"),
    ),
    Run(
        "sleepers --jobs 1000 --signals 2 --seconds 1 --via python command",
        measured("1,000 sleepers: memory", "1,000 sleepers: precise p99")
        | measured(*(f"1,000 sleepers: signal via {way}, median" for way in ("python", "command"))),
        soak=True,
    ),
    Run(
        "sleepers --jobs 1000 --signals 2 --seconds 1 --via typescript",
        measured("100 sleepers: signal via typescript, median"),
        soak=True,
        need=need_node,
    ),
    Run(
        "stream counts --rates 60 --tenants 10 --groups 4",
        measured("60 a second: log entries per job", "60 a second: fsyncs per job"),
        soak=True,
    ),
    Run("stream cores --retention-s 1 --nodes 1 --rates 50 --tenants 10 --seconds 1", measured("CPU at 50 a second"), soak=True),
    Run("stream highest --new --rates 20 --steps 2 --tenants 10 --seconds 1", measured("lateness p99 at 20 a second"), soak=True),
    Run("stream saturated --retention-s 12 --callers 2 --tenants 10 --groups 2", measured("saturated rate", "jobs purged"), soak=True),
    Run("stand_in --rounds 1 --jobs 5", measured("first enqueue without a worker", "later enqueues without a worker"), soak=True),
    Run("worker_memory --failures 2 --mib 1", measured("thread: memory at the start", "process: memory at the start"), soak=True),
    # This run has `--check`, because its limits describe how a worker must behave, and hold on a busy machine too.
    Run("worker_faults --jobs 2000 --abandon-s 1 --check", measured("jobs that had to fail") | {"jobs with the wrong outcome": 0}),
    Run(
        "zones --groups 4 --rate 10 --outage-s 5",
        measured("time to spread") | {"groups without one voter in each zone": 0, "zones lost: jobs lost": 0},
        soak=True,
        need=need_namespaces,
    ),
]


def output_of(command, exit_code=0):
    """Run a scenario and return what it printed. It gets its own process group, so that a timeout also ends the servers in that group."""
    name, *arguments = command.split()
    line = [sys.executable, "-m", f"benchmarks.scenarios.{name}", *arguments]
    with subprocess.Popen(line, cwd=ROOT, stdout=subprocess.PIPE, text=True, start_new_session=True) as process:
        try:
            printed, _ = process.communicate(timeout=RUN_S_MAX)
        finally:
            end_group(process)
    print(printed)
    assert process.returncode == exit_code
    return printed


def first_values(printed):
    """Return the first value of each table row, by the row's name."""
    rows = re.findall(r"^ *(\S.*?) {2,}(-?[\d,.]+|-?inf|nan)(?: |$)", printed, re.MULTILINE)
    return {name: float(value.replace(",", "")) for name, value in rows}


def marks_of(run):
    if not run.soak:
        return []
    # The soak runs take turns on one xdist worker, or they would starve each other.
    marks = [pytest.mark.soak, pytest.mark.xdist_group("scenarios")]
    scenario = run.command.split()[0]
    if scenario in ("backlog", "bad_day"):
        marks.append(pytest.mark.load_benchmark)
    if scenario in ("instructions", "job_key_instructions", "sdk_instructions"):
        marks.append(pytest.mark.instruction_benchmark)
    return marks


@pytest.mark.linux
@pytest.mark.timeout(RUN_S_MAX + 60)
@pytest.mark.parametrize("run", [pytest.param(run, id=run.command, marks=marks_of(run)) for run in RUNS])
def test_a_scenario_produces_its_figures(run):
    if run.need:
        run.need()
    values = first_values(output_of(run.command))
    assert set(run.figures) <= set(values)
    for name, expected in run.figures.items():
        assert 0 < values[name] < math.inf if expected is POSITIVE else values[name] == expected, name


@pytest.mark.linux
@pytest.mark.soak
@pytest.mark.xdist_group("scenarios")
def test_the_target_load_fails_if_its_schedules_are_not_ready_in_time(capfd):
    assert not first_values(output_of("many_tenants target --scale 0.01 --slack 0.1", exit_code=1))
    assert "creating the schedules took too long" in capfd.readouterr().err


@pytest.mark.parametrize("name", NAMES)
def test_every_scenario_and_each_of_its_parts_has_a_run(name):
    words = {word for run in RUNS if run.command.split()[0] == name for word in run.command.split()}
    assert {name, *getattr(importlib.import_module(f"benchmarks.scenarios.{name}"), "PARTS", ())} <= words


def test_the_help_lists_every_scenario_with_a_summary(capsys):
    runpy.run_module("benchmarks.scenarios", run_name="__main__")
    assert re.findall(r"^  (\w+) +\S", capsys.readouterr().out, re.MULTILINE) == NAMES


@pytest.mark.parametrize("script", scripts(), ids=NAMES)
def test_a_scenario_explains_its_options(script, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", [script.stem, "--help"])
    monkeypatch.delitem(sys.modules, f"benchmarks.scenarios.{script.stem}", raising=False)
    with pytest.raises(SystemExit, match=r"^0$"):
        runpy.run_module(f"benchmarks.scenarios.{script.stem}", run_name="__main__")
    assert "options:" in capsys.readouterr().out


def test_the_aged_copy_still_finds_the_constants_that_it_changes(tmp_path):
    package = aged_tree(ROOT, tmp_path, 7) / "wheelsched"
    assert "RETENTION_MS_DEFAULT = 7000\n" in (package / "core/limits.py").read_text()
    assert "TURNS_PER_RETENTION: Final = 1\n" in (package / "scheduler/upkeep/retention.py").read_text()
