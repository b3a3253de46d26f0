"""The deploy step's check of stored schedules: `python -m benchmarks.scenarios.schedule_check [--schedules 100000] [--check]`.

The schedules call ten functions, of which the application has seven. The step must print one line for each of the other three.
"""

from __future__ import annotations

import argparse
import resource
import subprocess
import sys
import time

from benchmarks.harness.common import Figure, report, running_node, temporary_directory
from wheelsched.client import Client, NewSchedule

FUNCTION_COUNT, MISSING_COUNT = 10, 3
SOURCE = f"""
from wheelsched.worker import App

app = App()

def invoice(customer: int) -> None: ...

for number in range({MISSING_COUNT}, {FUNCTION_COUNT}):
    app.function("billing", name=f"invoice{{number}}")(invoice)
"""


def schedule_of(customer: int) -> NewSchedule:
    name = f"invoice{customer % FUNCTION_COUNT}"
    return NewSchedule(f"customer-{customer}", "billing", {"task": name, "args": [customer]}, labels={"task": name}, cron="H H 1 * *")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--schedules", type=int, default=100_000)
    parser.add_argument("--check", action="store_true", help="Exit with 1 if a goal is missed.")
    options = parser.parse_args()
    with running_node() as node, Client(node.url) as client, temporary_directory() as folder:
        for first in range(0, options.schedules, 1_000):
            client.schedules.put_many(map(schedule_of, range(first, min(first + 1_000, options.schedules))))
        (folder / "shop.py").write_text(SOURCE)
        command = [sys.executable, "-m", "wheelsched.worker", "shop:app", "--url", node.url, "--schedules", "sync"]
        began_s, before = time.monotonic(), resource.getrusage(resource.RUSAGE_CHILDREN)
        printed = subprocess.check_output(command, cwd=folder, text=True)
        elapsed_s, after = time.monotonic() - began_s, resource.getrusage(resource.RUSAGE_CHILDREN)
    print(printed)
    figures = [
        Figure("time of the deploy step", elapsed_s, "s"),
        Figure("its CPU time, without the node's", after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime, "s"),
        Figure("lines too many or too few", abs(len(printed.splitlines()) - MISSING_COUNT), "lines", 0),
    ]
    return report(f"{options.schedules:,} stored schedules", figures, check=options.check)


if __name__ == "__main__":
    sys.exit(main())
