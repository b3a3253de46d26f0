"""Commands that follow one another and are alike, applied together by compiled code, where there is any.

Most entries under load are such streaks, and what a job costs by itself is the calls around it. The rule is what the handlers in `jobs.py`
and `attempts.py` do to each: `native/rows.pyx` does the same to those with which nothing is unusual, and stops at the first that is.
`tests/contract/test_native_rows.py` holds it to that.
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
from wheelsched.model.commands import AnyCommand, Claim, Complete, Create, Reply
from wheelsched.model.effects import JobsChanged
from wheelsched.model.rows import JobState, decode_spec, encode_body

_ROWS: Final = compiled("rows")
# None: every command goes to its handler.
COMPILED_RULES = _ROWS and _ROWS.CompiledRules(
    kinds=(JobState, CachedJob, Create, Complete, Reply, JobsChanged),
    calls=(encode_body, decode_spec, keys.queue_prefix, spread_hash),
    families=(keys.JOBS, keys.STATE, keys.INDEX, keys.DONE),
    bounds=(KEEP_KEYED_MS, NEAR_MS, OVERHEAD_BYTES),
)


def apply_batch(context: ApplyContext, commands: Sequence[AnyCommand], start: int) -> list[Reply]:
    """Apply the streak that begins at `start`; a reply for each of its commands, none where the first one is for its handler."""
    kind = type(commands[start])
    if COMPILED_RULES is None or (kind is not Create and kind is not Complete):
        return []
    replies: list[Reply] = (COMPILED_RULES.create if kind is Create else COMPILED_RULES.succeed)(context, commands, start)
    return replies


def claim_batch(context: ApplyContext, command: Claim, start: int) -> list[JobState]:
    """Lease the jobs from `start` on with which nothing is unusual."""
    return [] if COMPILED_RULES is None else COMPILED_RULES.claim(context, command, start)
