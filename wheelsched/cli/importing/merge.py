"""Merge a source's schedule into the stored one, so that importing again keeps what a user has changed since.

Each import stores a digest of the source's value for every field, in the label `RECORD`. The next import can then tell for each field
whether the source, the user or both have changed it.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from wheelsched.core import exact_json

RECORD: Final = "import-fields"

# The fields that an importer can set, each with its default as the API returns it. All others belong to the user.
_SCHEDULE_DEFAULTS: Final[dict[str, Any]] = {
    "times": None,
    "anchor_at": None,
    "start_at": None,
    "end_at": None,
    "jitter_s": 0,
    "missed_runs": {"policy": "run_latest"},
    "overlap": "allow",
    "max_concurrency": None,
    "paused": False,
    "shadow": False,
}
_TEMPLATE_DEFAULTS: Final[dict[str, Any]] = {
    "queue": None,
    "payload": None,
    "labels": {},
    "timing": {"class": "precise"},
    "retry": None,
    "timeout_s": None,
    "start_deadline_s": None,
}
# The label has the digests in this order, so add a new field only at the end.
_FIELDS: Final = (*_SCHEDULE_DEFAULTS, *_TEMPLATE_DEFAULTS)
_DEFAULTS: Final = _SCHEDULE_DEFAULTS | _TEMPLATE_DEFAULTS
# The members of the API's documents that make up a field, where there are several.
_MEMBERS: Final = {"times": ("cron", "time_zone", "every_s"), "payload": ("payload", "payload_ref")}
_BACKOFF_DEFAULTS: Final = {"initial_backoff_s": 10, "max_backoff_s": 600}
_DIGEST_LENGTH: Final = 6


@dataclass(frozen=True, slots=True)
class MergedSchedule:
    """The result of a merge.

    `changes` is the body of a PATCH, and is empty if the schedule is up to date.
    `kept` names the fields that keep the user's value.
    `conflicts` names those whose stored value `changes` would overwrite, although it may be the user's.
    """

    changes: dict[str, Any]
    kept: list[str]
    conflicts: list[str]


def with_record(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return a source's schedule with the label that records its fields."""
    template = spec["job_template"]
    labels = template.get("labels", {}) | {RECORD: ".".join(_digests(spec).values())}
    return {**spec, "job_template": {**template, "labels": labels}}


def merge(spec: Mapping[str, Any], stored: Mapping[str, Any]) -> MergedSchedule:
    """Merge the source's `spec` into `stored`, which is a schedule as the API returns it."""
    source, current = _digests(spec), _digests(stored)
    if record := stored["job_template"]["labels"].get(RECORD):
        imported = dict(zip(_FIELDS, record.split("."), strict=False))
    else:
        # Nobody has changed a first version. In a later one, any difference may be the user's.
        imported = current if stored["version"] == 1 else {"shadow": current["shadow"], "paused": "", "anchor_at": ""}
    updated, kept, conflicts = list[str](), list[str](), list[str]()
    for name in _FIELDS:
        before = imported.get(name)
        if current[name] == source[name] or _is_settled(name, source[name], before, kept):
            continue
        # The command line asks for shadow mode or for live runs, so a schedule that the user has stopped cannot just be kept.
        if source[name] == before and name != "shadow":
            kept.append(name)
            continue
        updated.append(name)
        if current[name] != before and name != "paused" and (name, before) != ("anchor_at", ""):
            conflicts.append(name)
    return MergedSchedule(_changes(with_record(spec), stored, updated), kept, conflicts)


def _is_settled(name: str, source: str, before: str | None, kept: list[str]) -> bool:
    """Return whether a field stays as it is, although it differs from the source, without counting as the user's change."""
    if name == "anchor_at":
        return "times" in kept or not source  # The node chooses an anchor if the source has none.
    return name == "paused" and not source  # An import never resumes a schedule.


def _changes(spec: Mapping[str, Any], stored: Mapping[str, Any], updated: list[str]) -> dict[str, Any]:
    changes: dict[str, Any] = {}
    wanted, template = spec["job_template"], dict(stored["job_template"])
    for name in updated:
        members = _MEMBERS.get(name, (name,))
        if name in _TEMPLATE_DEFAULTS:
            template = {key: value for key, value in template.items() if key not in members}
            template |= {member: wanted[member] for member in members if member in wanted}
        elif name == "times":
            changes |= {member: spec[member] for member in (*members, "anchor_at") if member in spec}
        else:
            changes[name] = spec.get(name, _DEFAULTS[name])
    template["labels"] = template.get("labels", {}) | {RECORD: wanted["labels"][RECORD]}
    if template != stored["job_template"] or "payload" in updated:
        changes["job_template"] = template
    return changes


def _digests(schedule: Mapping[str, Any]) -> dict[str, str]:
    """Return a digest of each field, which is the same for a request and for the API's response. A default has an empty one."""
    template = schedule["job_template"]
    values = {name: schedule.get(name) for name in _SCHEDULE_DEFAULTS} | {name: template.get(name) for name in _TEMPLATE_DEFAULTS}
    values["times"] = {member: schedule.get(member) for member in _MEMBERS["times"]}
    values["payload"] = exact_json.write([template.get(member) for member in _MEMBERS["payload"]], ascii_only=True)
    values["labels"] = {key: value for key, value in template.get("labels", {}).items() if key != RECORD}
    if retry := values["retry"]:
        values["retry"] = ({"max_attempts": len(retry["delays_s"]) + 1} if "delays_s" in retry else _BACKOFF_DEFAULTS) | retry
    if values["missed_runs"]:
        values["missed_runs"] = _DEFAULTS["missed_runs"] | values["missed_runs"]
    return {name: "" if values[name] is None else _digest(_canonical(values[name]), _DEFAULTS[name]) for name in _FIELDS}


def _digest(text: str, default: Any) -> str:
    if text == _canonical(default):
        return ""
    return base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).decode()[:_DIGEST_LENGTH]


def _canonical(value: Any) -> str:
    """Return a text that ignores the order of members, null members, and the spelling of numbers, which are stored in milliseconds."""
    if isinstance(value, dict):
        return "{" + ",".join(f"{key!a}:{_canonical(one)}" for key, one in sorted(value.items()) if one is not None) + "}"
    if isinstance(value, list | tuple):
        return "[" + ",".join(map(_canonical, value)) + "]"
    return ascii(value) if value is None or isinstance(value, str | bool) else str(round(float(value) * 1000))
