"""Stores the response to a bulk request under its idempotency key, since such a request is applied as many separate commands.

The response is stored like the tombstone of a discarded job, under an id derived from the key, and is purged with the tombstones.
"""

from __future__ import annotations

from wheelsched.core import limits
from wheelsched.engine.context import DISCARDED, ApplyContext
from wheelsched.engine.purge import drop_tombstone
from wheelsched.engine.rules import rule
from wheelsched.model import keys
from wheelsched.model.commands import PutIdempotentBulkResponse, Reply
from wheelsched.model.rows import FinishedJobRow, JobState, decode_done, done_key_of, encode_row


@rule(PutIdempotentBulkResponse)
def keep_answer(context: ApplyContext, command: PutIdempotentBulkResponse) -> Reply:
    """Store the response to a bulk request under its idempotency key, so that a retry gets the same response.

    If `command.answer` is empty, only record that the request has started. The reply's `state` is the stored record, which includes the
    time at which the request started.

    An existing record is changed only to add a missing response. Otherwise the reply has `replayed` set, and its `detail` is the stored
    response, or empty if there is none yet.
    """
    before = context.txn.state(command.job_id)
    if before is not None and before.keep_until_ms <= context.expiry_ms:
        # The key has expired but has not been purged yet.
        drop_tombstone(context, before)
        before = None
    if before is not None:
        if before.fingerprint != command.fingerprint:
            return Reply("idempotency-key-reused", "this Idempotency-Key was already used with a different body; use a new key", before)
        row = context.txn.get(keys.DONE, done_key_of(context.group, before))
        answer = b"" if row is None else decode_done(row).result
        if answer or not command.answer:
            return Reply(detail=answer.decode(), state=before, replayed=True)
    now_ms = context.time_ms
    state = before or JobState(
        command.job_id,
        DISCARDED,
        1,
        command.tenant,
        command.queue,
        0,
        1,
        now_ms,
        now_ms,
        now_ms,
        finished_at_ms=now_ms,
        serial=context.new_serial(command.job_id),
        fingerprint=command.fingerprint,
        keep_until_ms=context.latest_ms + limits.KEEP_KEYED_MS,
    )
    context.txn.put_state(command.job_id, state)
    context.txn.put(keys.DONE, done_key_of(context.group, state), encode_row(FinishedJobRow(state, b"", result=command.answer)))
    return Reply(state=state)
