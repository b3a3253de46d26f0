"""Chooses between the compiled JSON codec (`native/batches.pyx`) and plain Python. Its callers work the same with either.

The Python code in `create_requests.py`, `responses.py` and `handlers/attempts.py` is the specification: the compiled code must produce the
same commands and the same bytes. It handles a whole batch in one pass, and leaves anything unusual to Python, such as an error, a flow or
options that it has not seen before. Without the compiled code, every item counts as unusual.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from wheelsched._native import compiled
from wheelsched.api.codec import responses
from wheelsched.api.codec.batch_items import results_json
from wheelsched.api.codec.job_spec import DELAY_MS_MAX, PRIORITIES, ParsedJobSpec, ValidatedJobCreate
from wheelsched.core import ids, instants, limits
from wheelsched.core.errors import WheelschedError
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.enums import OutcomeName, PriorityName
from wheelsched.model.commands import Create, CreateWithKey, Reply
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.idempotency import SHORT_LIVED_MARK
from wheelsched.model.rows import ClaimedJob, JobSpec
from wheelsched.model.states import Status
from wheelsched.node import Node

# The compiled module, or None if it is not available.
BATCHES: Final = compiled("batches")

_RETRYING: Final = int(Status.RETRYING)


# --- requests -------------------------------------------------------------------------------------------------------------------


class _UsualJob(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The fields of `BatchJob` that most jobs keep to. The options stay JSON, because their parsed form is cached."""

    queue: str
    payload: Raw | UnsetType = UNSET
    idempotency_key: str | UnsetType = UNSET
    labels: Raw | UnsetType = UNSET
    delay_s: Annotated[float, Meta(ge=0, le=limits.DELAY_S_MAX)] | UnsetType = UNSET
    run_at: str | UnsetType = UNSET
    priority: PriorityName | UnsetType = UNSET
    job_key: str | UnsetType = UNSET
    timing: Raw | UnsetType = UNSET
    target: Raw | UnsetType = UNSET
    retry: Raw | UnsetType = UNSET
    timeout_s: Raw | UnsetType = UNSET
    start_deadline_s: Raw | UnsetType = UNSET


class _UsualCompletion(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The fields of `BatchCompletion` that most completions keep to."""

    token: str
    outcome: OutcomeName
    result: Raw | UnsetType = UNSET
    error: Raw | UnsetType = UNSET
    retry_after_s: Annotated[float, Meta(ge=0, le=limits.BACKOFF_S_MAX)] | UnsetType = UNSET


def _decoding(kind: type[msgspec.Struct]) -> tuple[object, ...]:
    return msgspec.json.Decoder(kind).decode, msgspec.DecodeError, UNSET


_COMPLETION_DECODING: Final = _decoding(_UsualCompletion)


def choose_canonical(plain: Callable[[bytes], bytes]) -> Callable[[bytes], bytes]:
    """Return the function to use for putting JSON into canonical form: the compiled version if available, and otherwise `plain`."""
    return plain if BATCHES is None else BATCHES.canonical


class UsualJobReader:
    """Builds the create commands of usual jobs in compiled code.

    `specs` is a cache of parsed job options, which the caller fills. `digest` turns a job's canonical JSON into its fingerprint.
    """

    def __init__(self, specs: dict[bytes, ParsedJobSpec], digest: Callable[[bytes], bytes]) -> None:
        if BATCHES is not None:
            self._read = BATCHES.JobReader(
                decoding=_decoding(_UsualJob),
                kinds=(Create, ValidatedJobCreate),
                calls=(instants.to_ms, hashlib.sha256, digest),
                specs=specs,
                priorities=PRIORITIES,
                mark=SHORT_LIVED_MARK,
            ).read

    def read(
        self,
        node: Node,
        tenant: str,
        bodies: Sequence[bytes | Raw],
        header_keys: list[str | None] | None,
        spread_ms: int,
        order: int,
        with_job_key: Callable[[Create, str, str], Create],
    ) -> list[Any]:
        """Return a `ValidatedJobCreate` for each usual job, and bytes for each job that the caller must parse.

        Those bytes are the key under which the job's options may then be cached in `specs`, or empty if they may not.

        Args:
            bodies: The JSON of each job, as a list. The caller has checked that the items of a batch are UTF-8.
            header_keys: The `Idempotency-Key` header of each single create, or None for a batch.
            spread_ms: The length of the window over which a batch's jobs are spread.
            order: The creation sequence number of the first job.
            with_job_key: Extends a command, given its valid job key and its idempotency key.
        """
        if BATCHES is None:
            return [b""] * len(bodies)
        limit_bytes, run_at_ms_max = node.settings.limits.payload_bytes, node.clock.wall_ms() + DELAY_MS_MAX
        tenant_hash, new_ids = ids.tenant_key_hash(tenant), partial(node.new_job_ids, tenant)
        drafts: list[Any] = self._read(
            bodies, header_keys, tenant, tenant_hash, spread_ms, order, limit_bytes, run_at_ms_max, new_ids, with_job_key
        )
        return drafts


def usual_completions(bodies: list[Raw], outcomes: dict[str, int], result_bytes_max: int) -> list[Any]:
    """Parse the usual items of a batch of completions in compiled code. Return a tuple for each of them, and the others unchanged."""
    if BATCHES is None:
        return [*bodies]
    items: list[Any] = BATCHES.read_completions(
        bodies, _COMPLETION_DECODING, outcomes, instants.to_ms, result_bytes_max, limits.ERROR_BYTES_MAX
    )
    return items


# --- responses ------------------------------------------------------------------------------------------------------------------


def created_jobs(drafts: Sequence[ValidatedJobCreate | WheelschedError], replies: Sequence[Reply | None]) -> list[bytes | None]:
    """Render each ordinary new job in compiled code. The result has None for the rest, such as an error or a repeated idempotency key."""
    if BATCHES is None:
        return [None] * len(drafts)
    jobs: list[bytes | None] = BATCHES.created_jobs(drafts, replies, Create, CreateWithKey, strict_json.encode)
    return jobs


def claimed_json(jobs: Sequence[ClaimedJob], format_version: int = NEWEST_FORMAT) -> bytes:
    """Return the response body for a claim."""
    json_of = partial(responses.claimed_job_json, format_version=format_version)
    if BATCHES is None:
        return b'{"jobs":[' + b",".join(map(json_of, jobs)) + b"]}"
    last: JobSpec | None = None
    fragments = (b"", b"")

    def fragments_of(spec: JobSpec) -> tuple[bytes, bytes]:
        # The compiled code asks again for each new object. Jobs from another node each have their own copy of the same options.
        nonlocal last, fragments
        if last is None or spec != last or (spec.labels and [*spec.labels] != [*last.labels]):
            last, fragments = spec, responses.claim_fragments(spec, format_version)
        return fragments

    body: bytes = BATCHES.claimed_json(jobs, fragments_of, json_of)
    return body


def completions_json(replies: Sequence[Reply | WheelschedError], render: Callable[[Reply | WheelschedError], bytes]) -> bytes:
    """Return the response body for a batch of completions.

    `render` encodes one result in Python. It is used for every result if the compiled code is not available.
    """
    if BATCHES is None:
        return results_json([*map(render, replies)])
    body: bytes = BATCHES.ended_json(replies, render, responses.STATUS_NAMES, _RETRYING)
    return body
