"""Recognises a repeated definition of a schedule that was stored before format 8, and so does not record which options it was given.

Adding that record would make a new version, and replace the upcoming run together with any change to it. Where the record would change no
run's options, the leader proposes the stored template instead, so that the state machine finds the definition unchanged.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from wheelsched.model.flows import decode_graph, encode_graph
from wheelsched.model.rows import DEFAULTED_KNOWN, JobSpec, decode_spec, encode_spec
from wheelsched.model.schedules import Definition, same_definition

_DEFAULTS: Final = JobSpec()


def as_stored(wanted: Definition, stored: Definition) -> Definition:
    """Return `wanted` with the stored template if the two definitions differ only in a record that has no effect, or else as it is."""
    if wanted.spec == stored.spec:
        return wanted
    unrecorded = replace(wanted, spec=_without_needless_record(wanted.spec))
    return unrecorded if same_definition(unrecorded, stored) else wanted


def _without_needless_record(row: bytes) -> bytes:
    spec = decode_spec(row)
    if spec.graph:
        tasks = [replace(task, spec=_without_needless_record(task.spec)) for task in decode_graph(spec.graph).tasks]
        return encode_spec(replace(spec, graph=encode_graph(tasks)))
    # Without the record, a worker takes either default value for an option that nobody gave. A callback has no worker.
    looks_given = spec.target or (spec.max_attempts != _DEFAULTS.max_attempts and spec.timeout_ms != _DEFAULTS.timeout_ms)
    return encode_spec(replace(spec, defaulted=0)) if spec.defaulted == DEFAULTED_KNOWN and looks_given else row
