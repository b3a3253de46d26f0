"""Long computations give way to a node, but do not starve."""

from __future__ import annotations

import os
import time

import pytest

from wheelsched.store import idle_work
from wheelsched.store.idle_work import run_when_idle

pytestmark = pytest.mark.skipif(not hasattr(os, "SCHED_IDLE"), reason="only Linux has an idle priority")


def policies(count, step=lambda: None):
    seen = []
    for _ in range(count):
        step()
        seen.append(os.sched_getscheduler(0))
        yield
    return seen


@pytest.mark.slow
def test_work_runs_at_idle_priority_and_leaves_the_callers_priority_alone(monkeypatch):
    monkeypatch.setattr(idle_work, "_SHARE_MIN", 0)
    before = os.sched_getscheduler(0)
    assert run_when_idle(policies(3)) == [os.SCHED_IDLE] * 3
    assert os.sched_getscheduler(0) == before


@pytest.mark.slow
def test_work_that_gets_too_little_cpu_continues_at_the_callers_priority(monkeypatch):
    monkeypatch.setattr(idle_work, "_WINDOW_S", 0.01)
    own = os.sched_getscheduler(0)
    assert run_when_idle(policies(3, lambda: time.sleep(0.05))) == [os.SCHED_IDLE, own, own]


def test_an_error_reaches_the_caller():
    with pytest.raises(ZeroDivisionError):
        run_when_idle(policies(1, lambda: 1 / 0))


def test_work_is_done_on_a_system_without_an_idle_priority(monkeypatch):
    monkeypatch.delattr(os, "SCHED_IDLE")
    assert run_when_idle(policies(2)) == [os.sched_getscheduler(0)] * 2
