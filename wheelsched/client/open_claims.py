"""Tracks the claims that await their responses, so that those which are given up can be abandoned by their ids."""

from __future__ import annotations

import os


def new_claim_id() -> str:
    return os.urandom(12).hex()


class OpenClaims:
    """The ids of a transport's open claims. Threads may share it: whoever removes an id decides whether that claim's jobs are used."""

    def __init__(self) -> None:
        self._pids: dict[str, int] = {}

    def add(self) -> str:
        """Return the id of a new claim."""
        self._pids[claim_id := new_claim_id()] = os.getpid()
        return claim_id

    def take(self, claim_id: str) -> bool:
        """Remove an id, and return whether it was still there."""
        return self._pids.pop(claim_id, None) is not None

    def take_all(self) -> list[str]:
        """Remove and return all ids, except those inherited through a fork, whose jobs the parent may be running."""
        return [claim_id for claim_id, pid in self._pids.copy().items() if pid == os.getpid() and self.take(claim_id)]
