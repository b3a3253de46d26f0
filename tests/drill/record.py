"""The record: one file of JSON lines, to which every process of the application appends. Its order is the order of events.

Appending takes no lock, so a frozen or killed process holds up no other. A *run* is one call of a handler or one request to a receiver.
It is identified by `job` and `token`, its fencing token. A Celery task has its task id and a random number there.

| kind | fields | meaning |
| --- | --- | --- |
| `expected` | `reference`, `any_of`, `job` | Work was accepted, so the books must get every service of one of these lists. |
| `due` | `reference`, `due_at` | The application asked for this work to start no sooner. |
| `run_now` | `job` | The operator asked for this job to run before its time. |
| `waived` | `reference` | Someone cancelled this work, so it need not happen. |
| `cancelled` | `job` or `reference`, `attempt` | A cancellation returned 200 when the job had made this many attempts. |
| `started` | run, `reference`, `queue`, `key`, `attempt`, `max_attempts`, `due_at`, `is_fenced` | A run began. |
| `ended` | run, `outcome`, `error` | It `returned`, `raised` an error to be retried, failed as `fatal`, or was `stopped`. |
| `acknowledged` | run | It went on to work that must not run twice. |
| `step` | run, `step`, `state` | A step was `started` or `saved`, or its result was `rejected`. |
| `effect`, `interrupted` | run, `step` | A step did work that is not idempotent, or was told to stop while it ran. |
| `effects_due` | `job`, `steps` | The job has finished, so each of these steps must have had its effect. |
| `waiting`, `waited` | run, `name`, `timeout_s` or `value` | A handler reached a wait, or passed it. The value of a timeout is None. |
| `signalled` | `job`, `name`, `value`, `is_accepted` | A node said that this value is the first, or else that it will never be seen. |
| `waits_due` | `job`, `names` | The job has finished, so it must have passed each of these waits. |
| `entry_started`, `entry_applied` | `account`, `number`, `token` | A handler began or applied a numbered entry of an account. |
| `entries_due` | `account`, `count` | The account's jobs have finished, so this many entries must have been applied. |
| `batch` | `queue`, `runs`, `max_size`, `raises` | A batch handler was called. Each of its runs is a job, a token and an attempt. |
| `withdrawn` | `job` | A cancellation with `if_not_started` returned 200. |
| `value_due` | `job`, `value` | After a change, or its rejection, every run of the job must have this `value`. |
| `replaced` | `job`, `successor` | A running job was replaced by its key. |
| `children_due` | `job`, `children` | This parent must not start before these jobs have succeeded. |
| `retried` | `job`, `delays_s`, `waits_s`, `planned_s` | A job with these delays has waited this long between attempts, and waits again. |
| `deleted` | `job`, `finished_at`, `retention_s` | A job with its own retention was found to be gone. |
| `backfilled_again` | `jobs` | The operator asked for these deleted runs to be repeated. |
| `checked` | `job`, `problem`, `expected`, `found` | A node reported `found` where the manual promises `expected`. |
| `fault` | run, `point`, `fault`, `pid` | The drill made this handler or receiver misbehave. |
| `reported`, `released` | run, `outcome` | The load balancer saw a node confirm the run's outcome, or saw its worker give the job back. |
| `dead` | `job`, `queue`, `error`, `max_attempts`, `timeouts` | The operator found it dead, after that many attempts ran out of time. |
| `redriven` | `job`, `queue`, `children` | The operator redrove it, and with it those of these children that were dead. |
| `unfinished` | `job`, `queue`, `error` | The operator gave up. |
| `stalled` | `job`, `queue` | It did not start in the quiet phase, although a worker was waiting. |
| `rewound` | | A restore or a forced promotion took the cluster back in time. |
| `warned` | `name`, `text` | A process logged this warning or error in the healthy phase. |
| `log` | `job`, `text` | The operator read this in a job's log. |
| `resources` | `pid`, `used` | The first node used this much memory, disk space and open files. |
| `action`, `ready`, `exited` | `name` | An action began, a process started, or one exited by itself. |
"""

from __future__ import annotations

import json
import os
import threading
import time
from pathlib import Path
from typing import Any, Final

FOLDER_VARIABLE: Final = "DRILL_FOLDER"


class Event(dict[str, Any]):
    """One line of the record, with its position as `index`. A field that it lacks is None."""

    def __getattr__(self, name: str) -> Any:
        return self.get(name)


class Record:
    """The record in `folder`. The application's processes find that folder in their environment."""

    def __init__(self, folder: Path | None = None) -> None:
        self.folder = folder or Path(os.environ[FOLDER_VARIABLE])
        self._path = self.folder / "record.jsonl"
        self._events: list[Event] = []
        self._read_bytes = 0
        self._reading = threading.Lock()

    def add(self, kind: str, **fields: Any) -> None:
        with self._path.open("ab", buffering=0) as file:
            # Each line begins with a newline too, because a kill can cut the previous write short.
            file.write(f"\n{json.dumps({'kind': kind, 'at': time.time(), **fields})}\n".encode())

    def expect(self, reference: str, *any_of: list[str], job: str | None = None) -> None:
        self.add("expected", reference=reference, any_of=any_of, job=job)

    def events(self, since: int = 0) -> list[Event]:
        """Return the events from the index `since` on."""
        with self._reading, self._path.open("a+b") as file:
            file.seek(self._read_bytes)
            whole, newline, _ = file.read().rpartition(b"\n")
            self._read_bytes += len(whole + newline)
            for line in filter(None, whole.splitlines()):
                try:
                    self._events.append(Event(json.loads(line), index=len(self._events)))
                except ValueError:
                    continue
            return self._events[since:]

    def count(self) -> int:
        known = len(self._events)
        return known + len(self.events(known))

    def find(self, since: int, **fields: Any) -> Event | None:
        """Return the first event from the index `since` on that has these fields."""
        return next((event for event in self.events(since) if fields.items() <= event.items()), None)
