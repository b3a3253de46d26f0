"""Chooses between the compiled JSON codec (`native/batches.pyx`) and plain Python. Its callers work the same with either.

The Python code in `create_requests.py`, `responses.py` and `handlers/attempts.py` is the specification: the compiled code must produce the
same commands and the same bytes. It handles a whole batch in one pass, and leaves anything unusual to Python, such as an error, an escaped
name or a number with an exponent. If a function here returns None, the caller takes the item-by-item path.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from typing import Any, Final

from wheelsched._native import compiled
from wheelsched.api.codec import responses
from wheelsched.api.codec.batch_items import results_json
from wheelsched.api.codec.job_spec import ParsedJobSpec, ValidatedJobCreate
from wheelsched.core import ids
from wheelsched.core.errors import WheelschedError
from wheelsched.core.schemas import strict_json
from wheelsched.model.commands import Create, CreateWithKey, Reply
from wheelsched.model.rows import ClaimedJob, JobSpec
from wheelsched.model.states import Status

# The compiled module, or None if it is not available.
BATCHES: Final = compiled("batches")

# A scan cannot yield to the event loop, and takes about a millisecond at this size. Larger bodies are decoded item by item.
_SCAN_BYTES_MAX: Final = 1024 * 1024
# The position of the job within the response to a batch of one.
_ONLY_JOB: Final = slice(len('{"results":[{"status":201,"job":'), -len("}]}"))
_RETRYING: Final = int(Status.RETRYING)

_Creates = Sequence[ValidatedJobCreate | WheelschedError]


# --- requests -------------------------------------------------------------------------------------------------------------------


def choose_canonical(plain: Callable[[bytes], bytes]) -> Callable[[bytes], bytes]:
    """Return the function to use for putting JSON into canonical form: the compiled version if available, and otherwise `plain`."""
    return plain if BATCHES is None else BATCHES.canonical


def scan_job(body: bytes, payload_bytes_max: int, run_at_ms_max: int, specs: dict[bytes, ParsedJobSpec]) -> Any:
    """Parse the body of a request that creates one job, in compiled code. Return None if the caller must decode it in Python instead.

    Otherwise return a tuple of the job's fields, such as its queue, priority and payload. `scan_jobs` documents the tuple's layout. `specs`
    is a cache of job options that were parsed earlier. A job key, if there is one, is the seventh element.
    """
    if BATCHES is None:
        return None
    strict_json.check_utf8(body)
    return BATCHES.scan_job(body, payload_bytes_max, run_at_ms_max, specs)


def scan_jobs(body: bytes, payload_bytes_max: int, run_at_ms_max: int, specs: dict[bytes, ParsedJobSpec]) -> tuple[list[Any], int] | None:
    """Parse the body of a batch create in compiled code. Return None if the caller must decode the body in Python instead.

    Otherwise return the items, and the batch's `spread_s` in milliseconds. Each item is a tuple whose length tells its kind:

    - 6: queue, priority, run_at in ms, delay in ms, payload and spec.
    - 8: those fields, the idempotency key and the item's canonical JSON, from which its fingerprint is computed.
    - 2: the JSON of an item that Python must decode, and the key under which its parsed options may then be cached in `specs`.
    """
    if BATCHES is None or len(body) > _SCAN_BYTES_MAX:
        return None
    scanned: tuple[list[Any], int] | None = BATCHES.scan_jobs(body, payload_bytes_max, run_at_ms_max, specs)
    return scanned


def build_creates(
    items: list[Any], new_ids: Sequence[bytes], tenant: str, spread_ms: int, order: int, digest: Callable[[bytes], bytes], mark: bytes
) -> None:
    """Build the create commands for a batch, in compiled code. Each tuple in `items` is replaced, in place, with a `ValidatedJobCreate`.

    Args:
        items: The batch's jobs, as parsed by `scan_jobs`. An item that is not a tuple is left unchanged.
        new_ids: The job ids for the items that have no idempotency key.
        spread_ms: The length of the window over which the batch's jobs are spread.
        order: The creation sequence number of the first item.
        digest: Hashes an item's canonical JSON. An item with an idempotency key stores this hash as its fingerprint.
        mark: The suffix to append to the fingerprint if the idempotency key is short-lived, that is, only covers a client's retries.
    """
    assert BATCHES is not None
    BATCHES.draft_many(
        items, new_ids, tenant, spread_ms, order, Create, ValidatedJobCreate, ids.tenant_key_hash(tenant), hashlib.sha256, digest, mark
    )


def scan_completions(body: bytes, result_bytes_max: int, error_bytes_max: int, outcomes: tuple[int, ...]) -> Any:
    """Parse the `completions` of a request body in compiled code. Return None if the caller must decode the body in Python instead.

    Otherwise return the items, and the JSON of the body's other fields. An item is a tuple if it was parsed, or its JSON if Python must
    decode it.
    """
    if BATCHES is None or len(body) > _SCAN_BYTES_MAX:
        return None
    return BATCHES.scan_completions(body, result_bytes_max, error_bytes_max, outcomes)


# --- responses ------------------------------------------------------------------------------------------------------------------


def created_job_json(create: ValidatedJobCreate, replies: Sequence[Reply]) -> bytes | None:
    """Render the response body for a single create in compiled code. Return None if the caller must render it in Python instead.

    The compiled code handles only an ordinary new job, and not, for example, a rejection or a repeated idempotency key.
    """
    command = create.command
    if type(command) is not Create and (type(command) is not CreateWithKey or command.on_conflict or create.spec.spec.graph):
        return None
    body: bytes | None = None if BATCHES is None else BATCHES.created_json([create], replies, None)
    if body is None or type(command) is not CreateWithKey:
        return body and body[_ONLY_JOB]
    return b'%b,"job_key":%b}' % (body[_ONLY_JOB][:-1], strict_json.encode(command.job_key))


def created_batch_json(creates: _Creates, replies: Sequence[Reply]) -> bytes | None:
    """Render the response body for a batch create in compiled code. Return None if the caller must render it in Python instead.

    The compiled code handles only a batch in which every item created an ordinary new job.
    """
    return None if BATCHES is None else BATCHES.created_json(creates, replies, None)


def deferred_results(creates: _Creates, replies: Sequence[Reply | None]) -> list[bool]:
    """Return, for each item of a batch create, whether the compiled code can render its result.

    The caller renders the other items in Python, and passes them to `mixed_batch_json`.
    """
    if BATCHES is None:
        return [False] * len(creates)
    return [
        reply is not None
        and not reply.refusal
        and not reply.replayed
        and type(create) is ValidatedJobCreate
        and create.command.payload != b""
        for create, reply in zip(creates, replies, strict=True)
    ]


def mixed_batch_json(creates: _Creates, replies: Sequence[Reply | None], results: list[bytes | None]) -> bytes:
    """Return the response body for a batch create whose results are rendered partly in Python and partly in compiled code.

    `results` has one element per item. It is the item's JSON if the caller has already rendered that, or None to have it rendered here.
    Pass None only for the items for which `deferred_results` returned True.
    """
    return results_json(results) if BATCHES is None else BATCHES.created_json(creates, replies, results)


def claimed_json(jobs: Sequence[ClaimedJob]) -> bytes:
    """Return the response body for a claim."""
    if BATCHES is None:
        return b'{"jobs":[' + b",".join(map(responses.claimed_job_json, jobs)) + b"]}"
    last: JobSpec | None = None
    fragments = (b"", b"")

    def fragments_of(spec: JobSpec) -> tuple[bytes, bytes]:
        # The compiled code asks again for each new object. Jobs from another node each have their own copy of the same options.
        nonlocal last, fragments
        if last is None or spec != last or (spec.labels and [*spec.labels] != [*last.labels]):
            last, fragments = spec, responses.claim_fragments(spec)
        return fragments

    body: bytes = BATCHES.claimed_json(jobs, fragments_of, responses.claimed_job_json)
    return body


def completions_json(replies: Sequence[Reply | WheelschedError], render: Callable[[Reply | WheelschedError], bytes]) -> bytes:
    """Return the response body for a batch of completions.

    `render` encodes one result in Python. It is used for every result if the compiled code is not available.
    """
    if BATCHES is None:
        return results_json([*map(render, replies)])
    body: bytes = BATCHES.ended_json(replies, render, responses.STATUS_NAMES, _RETRYING)
    return body
