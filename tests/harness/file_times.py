"""A pytest plugin that extends `--durations=N` with the N files whose tests took longest."""

from collections import Counter
from itertools import chain

import pytest


def pytest_terminal_summary(terminalreporter, config):
    if config.option.durations is None:
        return
    seconds = Counter()
    for report in chain(*terminalreporter.stats.values()):
        if isinstance(report, pytest.TestReport):
            seconds[report.fspath] += report.duration
    terminalreporter.section("slowest files")
    for file, total in seconds.most_common(config.option.durations or None):
        terminalreporter.line(f"{total:.1f}s {file}")
