"""The error for a broken Raft invariant. It stops the node, because continuing could spread the damage to healthy replicas."""

from __future__ import annotations

from typing import NoReturn

from wheelsched.core.invariants import InvariantBroken


class RaftInvariantBroken(InvariantBroken):
    """Raised if an invariant of Raft is broken. The driver must end the process without sending or writing anything else."""


class AcknowledgedEntriesMissing(RaftInvariantBroken):
    """Raised if the log lacks entries that this node once acknowledged, as it does after its disk is reverted to an earlier state."""


def fault(name: str, **facts: object) -> NoReturn:
    """Raise `RaftInvariantBroken` for the broken invariant `name`, with `facts` in its message.

    Unlike an assertion, this takes no condition. The caller tests the condition, so that hot paths build `facts` only on failure.
    """
    raise RaftInvariantBroken(f"{name}: " + ", ".join(f"{key}={value!r}" for key, value in facts.items()))
