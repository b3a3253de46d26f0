"""The two sequences that an attempt goes through: its own phases, and the stages of its worker's shutdown."""

from __future__ import annotations

from enum import IntEnum, auto
from typing import Final


class Phase(IntEnum):
    """How far an attempt has come."""

    RUNNING = auto()
    WINDING_UP = auto()  # The handler has ended, but not everything that the attempt owns.
    ABANDONED = auto()  # The worker no longer waits for the attempt's code.
    ENDED = auto()


NEXT_PHASES: Final = {
    Phase.RUNNING: (Phase.ENDED, Phase.WINDING_UP, Phase.ABANDONED),
    Phase.WINDING_UP: (Phase.ENDED, Phase.ABANDONED),
    Phase.ABANDONED: (Phase.ENDED,),
    Phase.ENDED: (),
}


class ShutdownStage(IntEnum):
    """How far the worker's shutdown has come."""

    NONE = 0
    REQUESTED = auto()
    LATE = auto()  # Half the grace period is over, so only threads and acknowledged attempts start further steps.
    LAST_QUARTER = auto()  # A handler whose own step was refused no longer waits for its other steps.
    GRACE_OVER = auto()
