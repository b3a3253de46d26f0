"""Holds what a bulk copy will do with each job, in a temporary database, so that its memory does not grow with their number.

The plan is complete before the first copy is created. So the preview is exact, and the command never selects its own new jobs.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from typing import Literal, NamedTuple

from wheelsched.cli.shared.errors import CommandFailed

Action = Literal["copy", "existing", "left_out", "refused"]


class CopyPlanEntry(NamedTuple):
    """What to do with one job.

    Attributes:
        detail: The job's status for `copy`, its copy's status for `existing`, and otherwise the reason.
        remark: What follows the reason where this one job is named.
        request: The JSON that creates the copy, without the `payload_ref`.
        ordered_key: The job's key, if its queue has `ordered_keys`.
        is_dead_here: Whether the job is a dead letter of the destination, so that a redrive would repeat its copy's work.
    """

    job_id: str
    action: Action
    detail: str
    remark: str = ""
    queue: str = ""
    task: str | None = None
    due_ms: int = 0
    fire_ms: int = 0
    created_ms: int = 0
    payload_ref: str | None = None
    request: bytes = b""
    ordered_key: str | None = None
    is_dead_here: bool = False


class CopyPlan:
    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.executescript(f"""
            PRAGMA journal_mode = OFF;
            CREATE TABLE jobs ({", ".join(CopyPlanEntry._fields)}, UNIQUE (job_id));
            CREATE INDEX start_order ON jobs (action, fire_ms, created_ms);
            CREATE TABLE copy_ids (job_id PRIMARY KEY) WITHOUT ROWID;
            CREATE TABLE failures (job_id, detail);
        """)

    def fill(self, jobs: Iterable[tuple[CopyPlanEntry, Iterable[str]]]) -> None:
        """Add the selected jobs, each with the ids that its copies have or would have."""
        insert = f"INSERT OR IGNORE INTO jobs VALUES ({', '.join('?' * len(CopyPlanEntry._fields))})"
        for job, copy_ids in jobs:
            self._database.execute(insert, job)
            self._database.executemany("INSERT OR IGNORE INTO copy_ids VALUES (?)", zip(copy_ids))
        # A copy that has finished since can match the same filter as its original. Copying both would do the work twice.
        self._database.execute("UPDATE jobs SET action = 'left_out', detail = 'copies of other selected jobs' WHERE job_id IN copy_ids")

    def is_empty(self) -> bool:
        return self._database.execute("SELECT 1 FROM jobs LIMIT 1").fetchone() is None

    def counts(self, action: Action) -> Counter[str]:
        """Count the jobs with this action by their `detail`."""
        return Counter(dict(self._database.execute("SELECT detail, count(*) FROM jobs WHERE action = ? GROUP BY 1", (action,))))

    def count_due_after(self, at_ms: int) -> int:
        return int(self._database.execute("SELECT count(*) FROM jobs WHERE action = 'copy' AND due_ms > ?", (at_ms,)).fetchone()[0])

    def queues(self) -> Iterator[str]:
        return (queue for (queue,) in self._database.execute("SELECT DISTINCT queue FROM jobs WHERE action = 'copy'"))

    def ordered_keys(self) -> Iterator[tuple[str, str]]:
        """Yield the queue and the key of each ordered job key that gets copies."""
        return self._database.execute("SELECT DISTINCT queue, ordered_key FROM jobs WHERE action = 'copy' AND ordered_key IS NOT NULL")

    def is_copy(self, job_id: str) -> bool:
        return self._database.execute("SELECT 1 FROM copy_ids WHERE job_id = ?", (job_id,)).fetchone() is not None

    def dead_originals(self) -> Iterator[str]:
        """Yield the dead letters that have a copy. Call this once all copies have been sent."""
        query = "SELECT job_id FROM jobs WHERE is_dead_here AND action != 'left_out' AND job_id NOT IN (SELECT job_id FROM failures)"
        return (job_id for (job_id,) in self._database.execute(query))

    def largest_groups(self, limit: int) -> list[tuple[int, str, str | None, str, int, int]]:
        """Return the count, queue, task, status and first and last due time of the largest groups of jobs to copy."""
        columns = "count(*), queue, task, detail, min(due_ms), max(due_ms)"
        query = f"SELECT {columns} FROM jobs WHERE action = 'copy' GROUP BY 2, 3, 4 ORDER BY 1 DESC LIMIT ?"
        return self._database.execute(query, (limit,)).fetchall()

    def to_copy(self) -> Iterator[CopyPlanEntry]:
        """Yield the jobs to copy in the order in which they would have started, which keeps the order of each job key."""
        rows = self._database.execute("SELECT * FROM jobs WHERE action = 'copy' ORDER BY fire_ms, created_ms, rowid")
        return map(CopyPlanEntry._make, rows)

    def note_failure(self, job_id: str, detail: str) -> None:
        self._database.execute("INSERT INTO failures VALUES (?, ?)", (job_id, detail))

    def keep_original(self, job_id: str) -> None:
        """Leave a job out of `dead_originals`, because its copy has expired and may never have run."""
        self._database.execute("UPDATE jobs SET is_dead_here = 0 WHERE job_id = ?", (job_id,))

    def not_copied(self) -> Iterator[tuple[str, str]]:
        """Yield the id and reason of each job that cannot be copied, and then of each whose copy failed."""
        return self._database.execute("SELECT job_id, detail || remark FROM jobs WHERE action = 'refused' UNION ALL SELECT * FROM failures")


@contextmanager
def temporary_plan() -> Iterator[CopyPlan]:
    """Yield an empty plan. SQLite unlinks its file as soon as it has opened it, so even a killed command leaves no payloads behind."""
    try:
        with closing(sqlite3.connect("")) as database:
            yield CopyPlan(database)
    except sqlite3.OperationalError as error:
        raise CommandFailed(f"cannot keep the jobs in a temporary file ({error}); set TMPDIR to a directory with more space") from error
