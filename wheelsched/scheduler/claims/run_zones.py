"""Tells a worker the time zone of a run's schedule. A run does not store it, but is in the same group as its schedule."""

from __future__ import annotations

from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from wheelsched.core.ids import group_of
from wheelsched.model import keys
from wheelsched.model.rows import ClaimedJob, decode_definition
from wheelsched.store import Store

_RUN_OF: Final = attrgetter("state.run")


def add_zones(jobs: list[ClaimedJob], store: Store, group_count: int) -> None:
    """Give each run in `jobs` the zone of its schedule, unless that has no cron expression or has been deleted."""
    if not any(map(_RUN_OF, jobs)):
        return
    zones: dict[bytes, str] = {}
    for index, job in enumerate(jobs):
        if (run := job.state.run) is None or not run.schedule or job.state.callback:
            continue
        key = keys.definition_key(group_of(job.state.job_id, group_count), job.state.tenant, run.schedule)
        if key not in zones:
            definition = None if (row := store.get(keys.SCHEDULES, key)) is None else decode_definition(row)
            zones[key] = definition.zone if definition is not None and definition.cron else ""
        jobs[index] = replace(job, zone=zones[key])
