"""Machine instructions that the Python SDK spends on a job, which hardly depend on what else the machine does.

    python -m benchmarks.scenarios.sdk_instructions [--jobs 2000] [--python OTHER/.venv/bin/python] [--check]

Needs valgrind, and about a minute. Only the client's process is counted, without the kernel's work. Payloads have 500 bytes.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
from typing import Final

from benchmarks.harness.common import ROOT, Figure, report, running_node, temporary_directory

# Thousands of instructions a job, for CPython 3.11 and the default number of jobs. Each is about a tenth above the measured figure.
BOUNDS: Final = {
    "create, one blocking caller": 172,
    "delay of a function": 240,
    "delay of a Celery task": 1_100,
    "create, one async caller": 200,
    "create, 32 async callers": 76,
    "create, 32 async callers with their own keys": 83,
    "create in batches of 100": 60,
    "work, 10 slots": 195,
    "work, 400 slots": 125,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=2_000, help="jobs in each phase, a multiple of 100")
    parser.add_argument("--python", default=sys.executable, help="the interpreter whose SDK is measured")
    parser.add_argument("--check", action="store_true", help="fail if a figure is above its bound")
    arguments = parser.parse_args()
    if arguments.jobs < 100 or arguments.jobs % 100:
        parser.error("--jobs must be a positive multiple of 100")
    if shutil.which("valgrind") is None:
        sys.exit("this needs valgrind; on Debian: apt-get install valgrind")
    with running_node() as node, temporary_directory() as folder:
        valgrind = ["valgrind", f"--log-file={folder}/log", "--tool=callgrind", "--instr-atstart=no", "--dump-before=getppid"]
        program = [arguments.python, "-P", str(ROOT / "benchmarks/harness/sdk_phases.py"), node.url, str(arguments.jobs)]
        command = [*valgrind, f"--callgrind-out-file={folder}/count", *program]
        printed = subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": "1"}, text=True)
        figures = []
        for number, line in enumerate(printed.splitlines(), 1):
            count, _, name = line.partition(" ")
            (total,) = re.findall(r"^totals: (\d+)", (folder / f"count.{2 * number}").read_text(), re.MULTILINE)
            figures.append(Figure(name, int(total) / int(count) / 1_000, "thousand instructions a job", BOUNDS.get(name)))
    sys.exit(report(f"the Python SDK, {arguments.jobs:,} jobs", figures, check=arguments.check))


if __name__ == "__main__":
    main()
