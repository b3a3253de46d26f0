"""The commands at the top of docs/contributing/correctness.md work, and fail when they should."""

import re
import subprocess
import sys

import pytest

from tests.harness.releases import ROOT
from tests.sim import mutants
from tests.sim.guarantees import GUARANTEES, main

PAGE = (ROOT / "docs/contributing/correctness.md").read_text(encoding="utf-8")


def test_the_page_has_both_commands_and_the_violation_of_each_guarantee():
    commands = re.findall(r"`python -m tests\.sim guarantee ([^`]+)`", PAGE)
    assert commands == [*GUARANTEES, *(f"{name} --plant-bug" for name in GUARANTEES)]
    assert re.findall(r"--plant-bug` \|.*\| `(.+)` \|", PAGE) == [evidence.violation for evidence in GUARANTEES.values()]


@pytest.mark.parametrize("name", GUARANTEES)
def test_the_seed_that_catches_a_bug_passes_without_it(name, capsys, monkeypatch):
    assert main([name, "--plant-bug"]) == 0
    seed = int(re.search(r"seed (\d+) failed\nCaught the bug", capsys.readouterr().out)[1])
    monkeypatch.setitem(GUARANTEES, name, GUARANTEES[name]._replace(seed_count=seed))
    assert main([name]) == 0
    assert f"seed {seed} passed" in capsys.readouterr().out


@pytest.mark.soak
@pytest.mark.parametrize("name", GUARANTEES)
def test_all_seeds_pass(name):
    assert main([name]) == 0


def test_a_broken_guarantee_fails_and_prints_how_to_replay_it(capsys):
    with mutants.planted(next(bug for bug in mutants.BUGS if bug.name == GUARANTEES["never-lost"].bug)):
        assert main(["never-lost"]) == 1
    assert "replay: python -m" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("bug", "message"), [("draining node offers nothing", "no seed caught"), ("acknowledge before fsync", 'expected "token_grows"')]
)
def test_a_bug_is_not_caught_if_no_check_or_another_check_fails(bug, message, capsys, monkeypatch):
    monkeypatch.setitem(GUARANTEES, "fencing-tokens", GUARANTEES["fencing-tokens"]._replace(bug=bug, seed_count=1))
    assert main(["fencing-tokens", "--plant-bug"]) == 1
    assert message in capsys.readouterr().out


def test_the_command_needs_no_test_framework(tmp_path, monkeypatch):
    """The page says that `make setup` is enough."""
    for name in ("pytest", "hypothesis"):
        (tmp_path / f"{name}.py").write_text("raise ImportError")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    command = [sys.executable, "-m", "tests.sim", "guarantee", "never-lost", "--plant-bug"]
    assert "Caught the bug" in subprocess.check_output(command, cwd=ROOT, text=True)
