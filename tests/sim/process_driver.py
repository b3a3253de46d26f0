"""The command line that the simulators of real processes share."""

from __future__ import annotations

import argparse
import asyncio
import secrets
import shutil
import tempfile
from functools import partial
from pathlib import Path

from tests.harness.process import NodeFailed


def new_parser(name: str, description: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(f"python -m tests.sim {name}", description=description)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**6), help="chooses the faults and requests (default: a new one)")
    parser.add_argument("--data-dir", type=Path, help="keeps the data and logs here (default: a folder that is kept only after a failure)")
    return parser


def drive(parser: argparse.ArgumentParser, run, plan, data_dir: Path | None) -> int:
    """Play `plan` with the coroutine function `run`, print its report, and return the exit code."""
    directory = (data_dir or Path(tempfile.mkdtemp(prefix="wheelsched-sim-"))).absolute()
    directory.mkdir(parents=True, exist_ok=True)
    try:
        report = asyncio.run(run(plan, directory, partial(print, flush=True)))
        faults = report.faults
        print("\n".join(report.lines()))
    except* NodeFailed as group:
        faults = [str(error) for error in group.exceptions]
        print("\n".join(faults))
    if faults:
        print(f"FAILED. The data and logs are in {directory}. To repeat the run: {parser.prog} {plan.options()}")
        return 1
    if data_dir is None:
        shutil.rmtree(directory, ignore_errors=True)
    return 0
