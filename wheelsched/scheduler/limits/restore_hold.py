"""Whether the cluster is on hold, as one object that the scheduler's components share."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class RestoreHold:
    """A cluster can be restored *on hold*. Until it is released, no job fires, is claimed, expires or is purged; everything else works."""

    is_on: bool = False
