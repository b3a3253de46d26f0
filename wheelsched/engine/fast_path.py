"""Applies consecutive creates, claims or successful completions as one batch in compiled code, if the extension is available.

Most entries under load consist of such batches, and function calls are most of the cost of applying them one by one. The handlers in
`jobs.py` and `attempts.py` are the specification. `native/rows.pyx` implements only their common case, and stops at the first command that
needs more. `tests/contract/test_native_rows.py` checks that both give the same result.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from wheelsched._native import compiled
from wheelsched.core.ids import spread_hash
from wheelsched.core.limits import KEEP_KEYED_MS
from wheelsched.engine.context import ApplyContext
from wheelsched.engine.job_cache import NEAR_MS, OVERHEAD_BYTES, CachedJob
from wheelsched.model import keys
from wheelsched.model.commands import AnyCommand, Claim, Complete, Create, CreateWithKey, Reply
from wheelsched.model.effects import JobsChanged
from wheelsched.model.job_keys import run_of_key
from wheelsched.model.rows import JobState, decode_spec, encode_body_into, encode_index

_ROWS: Final = compiled("rows")
# None if the extension is not available. Every command then goes to its Python handler.
COMPILED_RULES = _ROWS and _ROWS.CompiledRules(
    kinds=(JobState, CachedJob, Create, CreateWithKey, Complete, Reply, JobsChanged),
    calls=(encode_body_into, decode_spec, keys.queue_prefix, spread_hash, run_of_key),
    families=(keys.JOBS, keys.STATE, keys.INDEX, keys.DONE),
    bounds=(KEEP_KEYED_MS, NEAR_MS, OVERHEAD_BYTES),
    index_rows=tuple(encode_index(lane, priority, 1) for lane in range(2) for priority in range(3)),
)


def apply_batch(context: ApplyContext, commands: Sequence[AnyCommand], start: int) -> list[Reply]:
    """Apply as many commands from index `start` as the compiled extension can handle, and return their replies.

    An empty list means that the command at `start` needs its Python handler.
    """
    kind = type(commands[start])
    if COMPILED_RULES is None or (kind is not Create and kind is not Complete and kind is not CreateWithKey):
        return []
    replies: list[Reply] = (COMPILED_RULES.succeed if kind is Complete else COMPILED_RULES.create)(context, commands, start)
    return replies


def claim_batch(context: ApplyContext, command: Claim, start: int) -> list[JobState]:
    """Lease the command's jobs in compiled code, from index `start`, and return their new states.

    Stop at the first job that needs the Python handler.
    """
    return [] if COMPILED_RULES is None else COMPILED_RULES.claim(context, command, start)
