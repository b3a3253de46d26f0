"""Exports schedules with their blobs, and turns what `schedules list` and `schedules get` print back into definitions."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from wheelsched.cli.shared.blob_transfer import content_tail
from wheelsched.cli.shared.errors import CommandFailed
from wheelsched.cli.shared.options import CommandContext
from wheelsched.core import exact_json
from wheelsched.core.errors import Forbidden, InvalidRequest, NotFound
from wheelsched.core.schemas.schedules import Schedule, ScheduleCreate
from wheelsched.core.target_secrets import has_mask
from wheelsched.core.text_files import FILE_BYTES_MAX, MIB

Document = dict[str, Any]

_NOT_SENT: Final = {*Schedule.__struct_encode_fields__, "blobs"} - {*ScheduleCreate.__struct_encode_fields__}
_HIDDEN: Final = "its payload and its callback's query and headers are hidden, because its queue is private; list it with the operate scope"
_MASKED: Final = "its callback's path, query or headers are hidden; list it with the operate scope"
_STRING_OR_SPACE: Final = re.compile(rb'("(?:[^"\\]++|\\.)*+")| ')
_NAMES_SHOWN: Final = 10


def print_export(session: CommandContext, schedules: Iterable[Document]) -> None:
    """Print schedules with their blobs. Print nothing and raise if they could not all be stored again, so that nobody relies on that."""
    exported, problems, size = [], [], 0
    for schedule in schedules:
        if hidden := _hidden_part(schedule):
            problems.append(f"{schedule['name']}: {hidden}")
        try:
            blobs = {part["payload_ref"]: session.client.get_blob(part["payload_ref"]) for part in parts_with_blobs(schedule)}
        except (Forbidden, NotFound) as error:
            problems.append(f"{schedule['name']}: its blob cannot be read: {error.detail}")
            continue
        if blobs:
            schedule["blobs"] = {ref: base64.b64encode(blob).decode() for ref, blob in blobs.items()}
        exported.append(schedule)
        # `Output.document` may escape any character that is not ASCII.
        if (size := size + len(exact_json.write(schedule, ascii_only=True)) + 2) > FILE_BYTES_MAX - MIB:
            raise CommandFailed(f"the export exceeds {FILE_BYTES_MAX // MIB} MiB; export it in parts with --prefix or --queue")
    if problems:
        raise CommandFailed("\n".join(["nothing was exported, because these schedules are incomplete:", *problems]), code="not-exportable")
    session.output.document({"schedules": exported})


def name_some(names: list[str]) -> str:
    return ", ".join(names[:_NAMES_SHOWN]) + (f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else "")


def is_listing(item: Document) -> bool:
    """Return whether an object in a file is the whole output of `schedules list --json`."""
    return item.keys() == {"schedules"} and isinstance(item["schedules"], list)


def is_printed(item: Document) -> bool:
    """Return whether an object is a schedule as the API returns it. In any other, a read-only field is a mistake for the node to reject."""
    return "schedule_id" in item


def _hidden_part(schedule: Document) -> str:
    """Say what a printed schedule lacks because its reader's token could not see it. Return an empty string if it is whole."""
    # A visible template always has one of these, even if its payload is null.
    if not schedule["job_template"].keys() & {"payload", "payload_ref"}:
        return _HIDDEN
    return _MASKED if any(has_mask(part.get("target")) for part in _parts(schedule)) else ""


def parts_with_blobs(schedule: Document) -> Iterator[Document]:
    """Yield the schedule's template and those of its flow's tasks that have a `payload_ref`. The schedule may still be invalid."""
    return (part for part in _parts(schedule) if isinstance(part.get("payload_ref"), str))


def _parts(schedule: Document) -> Iterator[Document]:
    template = schedule["job_template"]
    tasks = template.get("tasks")
    for part in (template, *(tasks.values() if isinstance(tasks, dict) else ())):
        if isinstance(part, dict):
            yield part


def definition_of(schedule: Document) -> Document:
    return {name: value for name, value in schedule.items() if name not in _NOT_SENT}


def compact_json(value: object) -> bytes:
    """Encode a value without the spaces that the listing added, which could take a payload over its limit."""
    return _STRING_OR_SPACE.sub(rb"\1", exact_json.encode(value))


@dataclass(frozen=True, slots=True)
class ExportedSchedule:
    """A printed schedule, split into what a request can set, the note of its pause and the content of its blobs."""

    definition: Document
    note: str | None = None
    blobs: Mapping[str, bytes] = field(default_factory=dict)

    @classmethod
    def parse(cls, schedule: Document) -> ExportedSchedule:
        """Raise `InvalidRequest` if storing the schedule would not reproduce it."""
        if not isinstance(schedule.get("job_template"), dict):
            raise InvalidRequest("it has no job_template")
        if hidden := _hidden_part(schedule):
            raise InvalidRequest(hidden)
        try:
            blobs = {ref: base64.b64decode(text, validate=True) for ref, text in schedule.get("blobs", {}).items()}
        except (AttributeError, TypeError, ValueError):
            raise InvalidRequest("its blobs are damaged; export it again") from None
        pause = schedule.get("pause")
        return cls(definition_of(schedule), pause.get("note") if schedule.get("paused") and isinstance(pause, dict) else None, blobs)

    def matches(self, existing: Document) -> bool:
        """Return whether the schedule `existing` has this definition, although its blobs may have been uploaded again."""
        return self._comparable(self.definition) == self._comparable(definition_of(existing))

    def _comparable(self, definition: Document) -> bytes:
        text = exact_json.encode(dict(sorted(definition.items())))
        for part in parts_with_blobs(definition):
            ref = part["payload_ref"]
            text = text.replace(exact_json.encode(ref), content_tail(ref, self.blobs.get(ref)).encode(errors="backslashreplace"))
        return text
