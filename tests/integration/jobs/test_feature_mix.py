"""Features in random combinations keep the guides' promises. `tests/sim/feature_mix` has the model."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.sim.feature_mix.__main__ import run_seed
from wheelsched.core.schemas.jobs import JobCreate
from wheelsched.model.formats import OLDEST_SERVED


@pytest.mark.slow
def test_a_short_story_keeps_every_promise() -> None:
    outcome = run_seed(0, step_count=100)
    assert outcome.broken == {}
    assert len(outcome.checked) >= 20
    # Few stories reach these by chance. If a change to the script loses one, choose another seed.
    assert outcome.checked.keys() >= {
        "a flexible job is ready within its window",
        "another tenant cannot use a job or its lease",
        "a timed pause and a delay end after a restart",
        "cancelling a large fan-out cancels every child",
        "a redriven parent waits for its redriven children",
        "a parent's redrive takes its dead children along",
        "a parent can be told to run without its children",
        "a parent starts only when no child is unfinished",
    }


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_one_node_and_three_keep_every_promise_and_tell_the_same_story(seed: int) -> None:
    one, three = run_seed(seed), run_seed(seed, node_count=3)
    assert one.broken == three.broken == {}, f"python -m tests.sim.feature_mix --seed {seed} --seeds 1 --transcript"
    assert one.transcript == three.transcript
    assert one.checked.keys() >= {"a wait gets its first signal, or else times out", "a signal moves no other job"}
    # A cluster needs an object store for `payload_ref`.
    assert set().union(*one.options) == set(JobCreate.__struct_fields__) - {"payload_ref"}


@pytest.mark.slow
@pytest.mark.parametrize("node_count", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_a_story_keeps_every_promise_across_the_format_switch(node_count: int) -> None:
    outcome = run_seed(1, node_count=node_count, step_count=160, format_max=OLDEST_SERVED, switch_in_step=80)
    assert outcome.broken == {}
    assert "80: switch to the newest format" in outcome.transcript


@pytest.mark.slow
@pytest.mark.parametrize("node_count", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_the_compiled_and_the_python_code_tell_the_same_story(node_count: int) -> None:
    command = [sys.executable, *f"-m tests.sim.feature_mix --seed 4 --seeds 1 --steps 150 --nodes {node_count} --transcript".split()]
    compiled, pure = (
        subprocess.run(command, env=os.environ | {"WHEELSCHED_PURE": pure}, capture_output=True, text=True, check=True).stdout.splitlines()
        for pure in "01"
    )
    assert len(compiled) > 200
    assert compiled == pure


@pytest.mark.soak
@pytest.mark.slow
def test_the_model_finds_a_throttle_that_ignores_the_backoff(monkeypatch) -> None:
    monkeypatch.setattr("wheelsched.engine.job_keys.RETRYING", -1)
    # A new feature changes every script, so do not depend on one seed.
    assert any("a throttle respects the backoff" in run_seed(seed).broken for seed in range(20))
