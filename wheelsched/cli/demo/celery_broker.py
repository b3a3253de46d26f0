"""The Celery demo: send delayed tasks, kill -9 the worker and the node, start both again, and check that each task runs once."""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from subprocess import Popen
from typing import Final

from celery import Celery

from wheelsched.cli.demo import celery_tasks
from wheelsched.cli.demo.processes import START_S, log_file, node_process, running_process, tail
from wheelsched.cli.shared.errors import CommandFailed
from wheelsched.cli.shared.output import Output
from wheelsched.client import Client

_TASKS: Final = 200
_REVOKED: Final = 10
_FIRST_DUE_S, _SPREAD_S = 15.0, 10.0


def run_celery_demo(folder: Path, output: Output, *, pace: float) -> bool:
    """Run the demo and print its report. Return whether every task ran as it should. A `pace` below 1 shortens the delays."""
    with node_process(folder, port=0) as node, Client(node.url) as client:
        # Celery prefers these variables to an application's own settings, and they may name a real broker.
        for name in [name for name in os.environ if name.startswith("CELERY_")]:
            del os.environ[name]
        url = node.url.replace("http", "wheelsched", 1)
        output.say(f'the application imports wheelsched.celery, and has broker_url = "{url}"')
        with _worker(url, folder) as worker, Celery("producer", broker=url) as app:
            app.send_task("shop.charge", [17])
            _wait(lambda: client.dead_letters.list("celery").items, folder)
            first_s = time.time() + _FIRST_DUE_S * pace
            due_s = {invoice: first_s + _SPREAD_S * pace * invoice / _TASKS for invoice in range(_TASKS)}
            for invoice in range(_TASKS, _TASKS + _REVOKED):
                app.send_task("shop.remind", [invoice], countdown=_FIRST_DUE_S).revoke()
            for invoice, at_s in due_s.items():
                app.send_task("shop.remind", [invoice], eta=datetime.fromtimestamp(at_s, UTC))
            output.say(f"sent {_TASKS + _REVOKED} delayed tasks, and revoked {_REVOKED} of them")
            # On a slow machine some tasks are due by now. One that is killed while it runs would rightly be a dead letter.
            client.queues.pause("celery")
            _wait(lambda: not client.jobs.list(status="RUNNING").items, folder)
            worker.kill()
            client.queues.resume("celery")
            node.process.kill()
            node.process.wait()
            output.say("kill -9 of the worker and the node")
    with node_process(folder, port=node.port), Client(node.url) as client, _worker(url, folder):
        output.say("both have started again; waiting for the tasks")
        time.sleep(max(max(due_s.values()) - time.time(), 0))
        _wait(lambda: not client.jobs.list(queue="celery", status=("SCHEDULED", "QUEUED", "RUNNING", "RETRYING")).items, folder)
        errors = [job.last_error for job in client.dead_letters.list("celery").items]
    return _report(output, due_s, folder / "reminders.jsonl", [f"{error['type']}: {error['message']}" for error in errors])


@contextmanager
def _worker(url: str, folder: Path) -> Iterator[Popen[str]]:
    command = [sys.executable, "-m", "celery", "-A", celery_tasks.__name__, "worker", "--pool", "threads", "--without-mingle"]
    environment = {"CELERY_BROKER_URL": url, "WHEELSCHED_DEMO_RUNS": str(folder)}
    with log_file(folder / "worker.log") as log, running_process(command, log, log, environment) as process:
        yield process


def _wait(condition: Callable[[], object], folder: Path) -> None:
    give_up_s = time.monotonic() + 2 * START_S
    while not condition():
        if time.monotonic() > give_up_s:
            raise CommandFailed(f"the worker did not run its tasks: {tail(folder / 'worker.log')}")
        time.sleep(0.1)


def _report(output: Output, due_s: dict[int, float], runs_path: Path, dead_letters: list[str]) -> bool:
    runs = [json.loads(line) for line in runs_path.read_text(encoding="utf-8").splitlines()] if runs_path.exists() else []
    counts = Counter(invoice for invoice, _ in runs)
    faults = {
        "lost": sum(not counts[invoice] for invoice in due_s),
        "run_twice": sum(count > 1 for count in counts.values()),
        "early": sum(at_s < due_s.get(invoice, 0) for invoice, at_s in runs),
        "revoked_but_ran": len(counts.keys() - due_s.keys()),
    }
    is_good, ran_once = not any(faults.values()) and len(dead_letters) == 1, sum(counts[invoice] == 1 for invoice in due_s)
    output.result(
        {"good": is_good, "sent": _TASKS + _REVOKED, "revoked": _REVOKED, "ran_once": ran_once, **faults, "dead_letters": dead_letters},
        f"{ran_once} of {_TASKS} delayed tasks ran once: {faults['lost']} lost, {faults['run_twice']} run twice, {faults['early']} early",
        f"{faults['revoked_but_ran']} of {_REVOKED} revoked tasks ran",
        f"dead letters, of which one was meant to fail: {'; '.join(dead_letters)}",
    )
    return is_good
