"""`python -m tests.sim` lists every simulator, and passes seeds to each in the form that it accepts."""

import argparse
import runpy
import sys
from pathlib import Path

import pytest

from tests.sim.__main__ import SIMULATORS, main

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.xdist_group("runner")]
FOLDER = Path(__file__).parent


def test_every_simulator_is_listed(capsys):
    commands = [path for path in FOLDER.rglob("*.py") if '\nif __name__ == "__main__":' in path.read_text(encoding="utf-8")]
    modules = {path.relative_to(FOLDER).parts[0].removesuffix(".py") for path in commands} - {"__main__"}
    assert modules == {simulator.module for simulator in SIMULATORS.values()}
    assert main([]) == 0
    assert set(SIMULATORS) <= set(capsys.readouterr().out.split())


@pytest.mark.filterwarnings("ignore:.*found in sys.modules")
@pytest.mark.parametrize("name", [name for name, simulator in SIMULATORS.items() if simulator.takes_seed])
def test_a_simulator_accepts_the_runners_seeds(name, monkeypatch):
    simulator, parse = SIMULATORS[name], argparse.ArgumentParser.parse_args
    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", lambda *arguments: sys.exit(parse(*arguments)))
    monkeypatch.setattr(sys, "argv", [name, *map(str, simulator.pass_seeds(range(4711, 4713))[0])])
    with pytest.raises(SystemExit, match="4711"):
        runpy.run_module(f"tests.sim.{simulator.module}", run_name="__main__", alter_sys=True)


def test_a_run_prints_the_command_that_repeats_it_and_returns_the_simulators_exit_code(capfd):
    assert main(["raft", "--seed", "7", "--steps", "20"]) == 0
    assert capfd.readouterr().out.startswith("python -m tests.sim raft --seed 7 --seeds 1 --steps 20\n")
    assert main(["raft", "--steps", "many"]) == 2


@pytest.mark.parametrize("arguments", ["nothing", "raft --seeds 0", "cron-year --seed 1"])
def test_bad_arguments_are_rejected(arguments):
    with pytest.raises(SystemExit, match="2"):
        main(arguments.split())
