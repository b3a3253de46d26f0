"""Defines a group of dead letters: one kind of work that failed in one way. Summaries and filters both use this definition."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from wheelsched.core.schemas.callbacks import decode_target
from wheelsched.core.target_secrets import masked_path
from wheelsched.model.rows import task_of
from wheelsched.services.jobs.error_summary import cause_pattern, mask_ids, type_pattern
from wheelsched.services.result_types import JobRecord

_PATH_LENGTH_MAX: Final = 100
_ANY_PATH: Final = "/…"
_EXCEPTION_LENGTH: Final = 8


class FailureCause(NamedTuple):
    """What the jobs of a group have in common.

    Attributes:
        source: A callback's method and host. For another job without a task, its schedule and its part in a flow.
        path: The path of a callback's URL, without numbers and ids.
        pattern: The error's pattern, or None for all errors that are hidden from the caller.
    """

    queue: str
    task: str
    source: str
    path: str
    pattern: str | None

    @classmethod
    def of(cls, record: JobRecord, *, is_hidden: bool) -> FailureCause:
        pattern = None if is_hidden else cause_pattern(record.error)
        return cls(record.state.queue, task_of(record.spec), *_source_and_path(record), pattern)

    @property
    def group_id(self) -> str:
        return hashlib.blake2b(ascii(tuple(self)).encode(), digest_size=8, person=b"ws-cause").hexdigest()

    def with_any_path(self) -> FailureCause:
        return self._replace(path=self.path and _ANY_PATH)

    def with_any_message(self) -> FailureCause:
        return self._replace(pattern=self.pattern and type_pattern(self.pattern))

    def with_wider(self) -> set[FailureCause]:
        """Return this cause, and those that a summary may merge it into."""
        own = (self, self.with_any_message())
        return {*own, *map(FailureCause.with_any_path, own)}

    def group_id_without(self, others: Iterable[FailureCause]) -> str:
        """Return the id of this cause's group without the jobs of `others`. It names them, because a filter cannot recount the groups."""
        return "-".join([self.group_id, *sorted(other.group_id[:_EXCEPTION_LENGTH] for other in others)])

    def is_in(self, group_id: str) -> bool:
        """Return whether the id names this cause's own group, or one that a summary may have merged it into."""
        wanted, *exceptions = group_id.split("-")
        ids = [cause.group_id for cause in self.with_wider()]
        return wanted in ids and not any(each[:_EXCEPTION_LENGTH] in exceptions for each in ids)


def without_credentials(path: str) -> str:
    """Return a cause's path for a caller without `operate`. A segment that has been cut may be the start of a credential."""
    return masked_path(path.rpartition("/")[0] + _ANY_PATH if len(path) == _PATH_LENGTH_MAX else path)


def _segment_pattern(segment: str) -> str:
    """Replace the ids in a segment of a path. Replace all of it if the rest of a credential would be too short to be masked."""
    pattern = mask_ids(segment)
    return "#" if masked_path(segment) != segment and masked_path(pattern) == pattern else pattern


def _source_and_path(record: JobRecord) -> tuple[str, str]:
    spec, run = record.spec, record.state.run
    if spec.target:
        target = decode_target(spec.target)
        url = urlsplit(target.url)
        return f"{target.method} {url.scheme}://{url.netloc}", "/".join(map(_segment_pattern, (url.path or "/").split("/")))[
            :_PATH_LENGTH_MAX
        ]
    if run is None or task_of(spec):
        return "", ""
    parts = [f"schedule {run.schedule}"] if run.schedule else []
    if run.flow_run:
        parts.append(f"flow task {run.flow_task}")
    elif spec.graph:
        parts.append("flow")
    return ", ".join(parts), ""
