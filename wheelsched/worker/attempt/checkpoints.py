"""The checkpoint of a running attempt, and the steps that `Job.step` records in it as `{"steps": {name: result}}`."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any, Final

from wheelsched.client.encoding import decode_json, encode_json
from wheelsched.worker.outcomes import Stopped

_STEPS: Final = "steps"


class Checkpoints:
    """Keeps an attempt's checkpoint as JSON. Steps may finish at the same time, on several threads."""

    def __init__(self, checkpoint: bytes) -> None:
        self._lock = threading.RLock()
        self._saved = checkpoint
        self._newest = checkpoint  # includes what is still being saved
        self._step_names: set[str] = set()

    def value(self) -> Any:
        return decode_json(self._saved)

    def save(self, state: Any, send: Callable[[bytes], Future[None]]) -> Future[None]:
        """Start to save `state`. `send` must keep its requests in order."""
        checkpoint = bytes(encode_json(state))

        def on_done(saving: Future[None]) -> None:
            with self._lock:
                if not saving.cancelled() and saving.exception() is None:
                    self._saved = checkpoint
                elif self._newest is checkpoint:
                    self._newest = self._saved
            # Only now may the handler go on, so that it reads what it has saved.
            if saving.cancelled():
                saved.set_exception(Stopped())
            elif (error := saving.exception()) is not None:
                saved.set_exception(error)
            else:
                saved.set_result(None)

        saved: Future[None] = Future()
        saved.set_running_or_notify_cancel()  # a handler that is stopped has still done the work, so its save goes on
        with self._lock:
            saving = send(checkpoint)
            self._newest = checkpoint
            saving.add_done_callback(on_done)
        return saved

    @contextmanager
    def step(self, name: str) -> Iterator[dict[str, Any]]:
        """Reserve a step's name for this attempt, unless the block raises. Yield the results of the steps that are saved."""
        if not isinstance(name, str):
            raise TypeError(f"a step's name must be a string, not {type(name).__name__}")
        with self._lock:
            if name in self._step_names:
                raise ValueError(f"this attempt already has a step named {name!r}; in a loop, add the item's id to the name")
            self._step_names.add(name)
        try:
            yield _state_with_steps(self._saved)[_STEPS]
        except BaseException:
            self._step_names.discard(name)
            raise

    def save_step(self, name: str, result: bytes, send: Callable[[bytes], Future[None]]) -> Future[None]:
        """Start to save the checkpoint with one more step, whose `result` is JSON."""
        with self._lock:
            state = _state_with_steps(self._newest)
            state[_STEPS][name] = decode_json(result)
            return self.save(state, send)


def _state_with_steps(checkpoint: bytes) -> dict[str, Any]:
    state = decode_json(checkpoint)
    state = {} if state is None else state
    if not isinstance(state, dict) or not isinstance(state.setdefault(_STEPS, {}), dict):
        raise TypeError(
            f"job.step needs a checkpoint that is an object with an object in {_STEPS!r}, and save_checkpoint has stored another"
        )
    return state
