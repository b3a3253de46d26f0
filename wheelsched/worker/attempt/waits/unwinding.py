"""The waits of a running attempt. The node decides how each one ends, and an open one unwinds the handler and snoozes the job."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from wheelsched.client.encoding import decode_json
from wheelsched.core.envelopes import is_envelope
from wheelsched.core.errors import WheelschedError
from wheelsched.worker.attempt.state import Signs
from wheelsched.worker.attempt.step_admission import OVERLAP
from wheelsched.worker.outcomes import Fatal, Snooze

_ANY_DELAY_S: Final = 1  # The node replaces it with the end of the open wait.
_AWAIT_CODEC_S: Final = 30  # A deployment may bring the codec or the key.


class Waits:
    """Knows which waits an attempt has passed, and the values of those that have ended."""

    def __init__(self, signs: Signs) -> None:
        self._signs = signs
        self._passed: set[str] = set()
        self.ended: dict[str, bytes] = {}

    @contextmanager
    def asking(self, name: str) -> Iterator[None]:
        """Reserve a wait's name for this attempt, while the block adds the node's response to `ended`."""
        signs = self._signs
        if signs.is_asking_for_wait or signs.live_steps():
            signs.verdict = Fatal(OVERLAP)
        if signs.verdict is not None:
            raise signs.suspension(signs.verdict)
        if name in self._passed:
            raise ValueError(f"this attempt has already waited for {name!r}; in a loop, add the round's number to the name")
        signs.is_asking_for_wait = True
        try:
            yield
            self._passed.add(name)
        except WheelschedError as error:  # The handler must not catch this, and go on as if it had waited.
            raise signs.suspension(error) from None
        finally:
            signs.is_asking_for_wait = False

    def value_of(self, name: str) -> Any:
        """Return the value with which a wait has ended, or else unwind the handler."""
        signs, raw = self._signs, self.ended.get(name)
        if raw is None:
            raise signs.suspension(Snooze(_ANY_DELAY_S, count=False))
        if is_envelope(raw):
            raise signs.suspension(Snooze(_AWAIT_CODEC_S, count=False))
        if signs.verdict is not None:
            raise signs.suspension(signs.verdict)
        return decode_json(raw)
