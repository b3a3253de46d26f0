"""A pytest plugin that extends `--durations=N` with the N files whose tests used the most CPU time, including that of their processes.

Elapsed times mostly show waiting when workers share the cores. A process that outlives its parent is not counted.
"""

import os
from collections import Counter, defaultdict
from contextlib import suppress
from itertools import chain
from pathlib import Path

import pytest

COUNTED_S = pytest.StashKey[float]()
ENDS_FILE = pytest.StashKey[bool]()


def tree_cpu_s():
    """Return the CPU time of this process and its descendants. Without /proc, only those that have been waited for count."""
    children = defaultdict(list)
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, IndexError):
            fields = (folder / "stat").read_bytes().rpartition(b")")[2].split()
            children[int(fields[1])].append((int(folder.name), sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")))

    def below(parent):
        return sum(used_s + below(pid) for pid, used_s in children[parent])

    return sum(os.times()[:4]) + below(os.getpid())


def pytest_collection_finish(session):
    if session.config.option.durations is not None:
        session.config.stash[COUNTED_S] = tree_cpu_s()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item, nextitem):
    item.stash[ENDS_FILE] = nextitem is None or nextitem.path != item.path


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report, stash = (yield), item.config.stash
    if report.when == "teardown" and item.stash[ENDS_FILE] and COUNTED_S in stash:
        report.cpu_s = tree_cpu_s() - stash[COUNTED_S]
        stash[COUNTED_S] += report.cpu_s
    return report


def pytest_terminal_summary(terminalreporter, config):
    if config.option.durations is None:
        return
    elapsed_s, cpu_s = Counter(), Counter()
    for report in chain(*terminalreporter.stats.values()):
        if isinstance(report, pytest.TestReport):
            elapsed_s[report.fspath] += report.duration
            cpu_s[report.fspath] += getattr(report, "cpu_s", 0)
    terminalreporter.section(f"costliest files, of {cpu_s.total():.0f} CPU seconds")
    for file, used_s in cpu_s.most_common(config.option.durations or None):
        terminalreporter.line(f"{used_s:7.1f}s CPU {elapsed_s[file]:7.1f}s elapsed  {file}")
