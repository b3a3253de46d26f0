"""Keeps apps working that encrypt payloads with `on_enqueue` and `around` hooks, as releases before `App(codec=...)` taught.

Such hooks also encrypt checkpoints. Nothing declares them, so this module, and no other, guesses which they are. An app with a codec uses
it only to read what its hooks have stored. Do not extend it.

Hooks have many other uses, and some understand only payloads of one shape. So hooks that hide a sample encode checkpoints only if they have
also restored it exactly. That trial happens before the attempt's first step, so that a failure does not waste the step's work.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import structlog
from msgspec.structs import replace

from wheelsched.client import ClaimedJob, NewJob
from wheelsched.client.blocking_transport import finished
from wheelsched.client.codec import require_own_payloads
from wheelsched.client.encoding import decode_json, encode_json
from wheelsched.worker.payloads.enqueue_hooks import EnqueueHook, call_hook, changed_labels

log = structlog.get_logger("wheelsched.worker")

# An encoded checkpoint is the list [_MARK, value, labels], with the labels that the hooks have set, such as a nonce. An SDK that cannot
# decode it would take an object for a checkpoint without steps, and run them again. It rejects a list.
_MARK: Final = "wheelsched.encoded"
_SAMPLE: Final = b'{"steps":{"sample":1}}'
# What a hook raises for a value that lacks the fields or the type that it expects.
_SHAPE_ERRORS: Final = (LookupError, TypeError, AttributeError, ValueError, AssertionError)


def encoded_part(checkpoint: bytes) -> bytes | None:
    """Return what the hooks have made of a stored checkpoint, or None if it is stored as it was saved."""
    if _MARK.encode() in checkpoint[:40]:
        match decode_json(checkpoint):
            case [mark, value, _] if mark == _MARK:
                return encode_json(value)
    return None


def as_payload(claimed: ClaimedJob, checkpoint: bytes) -> tuple[ClaimedJob, bytes]:
    """Return the job and the payload from which the `around` hooks restore an encoded checkpoint."""
    _, value, labels = decode_json(checkpoint)
    return replace(claimed, labels={**claimed.labels, **labels}), encode_json(value)


def _mentions_replace_payload(hook: Callable[..., Any]) -> bool:
    """Return whether a hook's own code replaces payloads. Watching it run is not enough, because it may skip a job that has no payload."""
    function = inspect.unwrap(getattr(hook, "func", hook))  # functools.partial
    code = getattr(function, "__code__", None) or getattr(type(function).__call__, "__code__", None)
    return code is not None and "replace_payload" in code.co_names


class PayloadDecoders:
    """Remembers which of an app's `around` hooks replace payloads."""

    def __init__(self) -> None:
        self._ids: set[int] = set()

    def on_registered(self, hook: Callable[..., Any]) -> None:
        if _mentions_replace_payload(hook):
            self._ids.add(id(hook))

    def on_entered(self, hook: Callable[..., Any], before: ClaimedJob, after: ClaimedJob) -> None:
        if after.payload_raw is not before.payload_raw:
            self._ids.add(id(hook))

    def among(self, around: list[Callable[..., Any]], *, is_certain: bool) -> list[Callable[..., Any]]:
        """Return the hooks that replace payloads. If none is known but one `is_certain` to exist, return all of them."""
        return [hook for hook in around if id(hook) in self._ids] or (around if is_certain else [])


class MissingHook:
    """Stands in a pool process for one of the worker's `on_enqueue` hooks that it cannot import, and has the worker run it."""

    def __init__(self, name: str, run_in_worker: Callable[[NewJob], NewJob | str]) -> None:
        self._name, self._run_in_worker = name, run_in_worker

    def __call__(self, job: NewJob) -> NewJob:
        if isinstance(result := self._run_in_worker(job), str):
            raise LookupError(
                f"a pool process cannot import the on_enqueue hook {self._name}, and it raised {result} in the worker; "
                "define it at the top level of a module, or use a codec"
            )
        return result


def check_callback_steps(given: NewJob, hooked: NewJob) -> None:
    """Raise ValueError if hooks have encrypted a flow's payload, and one of its steps would send that to a callback's receiver."""
    if hooked.tasks and hooked.payload is not given.payload:
        with suppress(TypeError):  # A hook may be what makes the payload JSON.
            if (plain := _contents(given.payload_raw)) and plain.isdisjoint(_contents(hooked.payload_raw)):
                require_own_payloads(hooked.tasks)


def _contents(raw: bytes) -> set[str]:
    """Return the names and scalars in a value, to tell hooks that hide data from those that only add to it."""
    found, pending = set(), [payload_or_bytes(raw)]
    while pending:
        if isinstance(value := pending.pop(), dict):
            pending += [*value, *value.values()]
        elif isinstance(value, list):
            pending += value
        else:
            found.add(repr(value))
    return found


class CheckpointCodec:
    """The encoding of one attempt's checkpoints.

    Args:
        hooks: The app's `on_enqueue` hooks.
        stored: The running job as it was claimed.
        decoded: That job after the `around` hooks. The `on_enqueue` hooks get a copy that has a checkpoint as its payload.
        decode: Passes an encoded checkpoint through the `around` hooks that replace payloads.
        decode_blocking: Does the same in a thread.
    """

    def __init__(
        self,
        hooks: Sequence[EnqueueHook],
        stored: ClaimedJob,
        decoded: ClaimedJob,
        decode: Callable[[bytes], Awaitable[bytes]],
        decode_blocking: Callable[[bytes], bytes],
    ) -> None:
        self._is_payload_decoded = decoded.payload_raw is not stored.payload_raw  # which shows that this worker has the job's keys
        self._stored, self._decoded = stored, decoded
        self._additions: set[str] | None = None  # what the hooks have added to the sample, if they have hidden none of it
        self._hooks, self._decode, self._decode_blocking = hooks, decode, decode_blocking
        self._encoders: list[EnqueueHook] | None = None
        self._hidden_label: str | None = None  # the job's label that the hooks do not get
        self._choosing = asyncio.Lock()  # keeps the saves that wait for the trial in order

    async def prepare(self) -> None:
        """Choose the hooks that `encode` uses."""
        async with self._choosing:
            if self._encoders is None:
                self._encoders = await self._choose(self._decode)

    def prepare_blocking(self) -> None:
        """Choose the hooks that `encode` uses, in a thread."""

        async def decode(raw: bytes) -> bytes:
            return self._decode_blocking(raw)

        if self._encoders is None:
            self._encoders = finished(self._choose(decode))

    def encode(self, checkpoint: bytes) -> bytes:
        """Return a checkpoint as it is to be stored."""
        assert self._encoders is not None
        if not self._encoders or checkpoint == b"null":
            return checkpoint
        if self._additions is None:
            return self._encode_with(self._encoders, checkpoint, self._hidden_label)
        # Hooks that leave the sample readable count only where they replace a value, as those do that encrypt fields by name.
        try:
            encoded = self._encode_with(self._encoders, checkpoint, self._hidden_label)
        except _SHAPE_ERRORS:
            if isinstance(decode_json(checkpoint), dict):  # It has the sample's shape, so a key may be missing.
                raise
            return checkpoint
        before, after = _contents(checkpoint), _contents(encoded)
        return encoded if before - after and after - before - self._additions else checkpoint

    def _job(self) -> NewJob:
        job = self._decoded
        return NewJob(job.queue, payload_or_bytes(bytes(job.payload_raw)), labels=dict(job.labels), job_key=job.job_key)

    def _as_job(self, checkpoint: bytes, hidden_label: str | None) -> NewJob:
        job = self._job()
        labels = {name: value for name, value in (job.labels or {}).items() if name != hidden_label}
        return job.replace(payload=decode_json(checkpoint), labels=labels)

    def _encode_with(self, hooks: Sequence[EnqueueHook], checkpoint: bytes, hidden_label: str | None) -> bytes:
        new = self._as_job(checkpoint, hidden_label)
        labels = dict(new.labels or {})
        for hook in hooks:
            new = call_hook(hook, new)
        return b'["%b",%b,%b]' % (_MARK.encode(), new.payload_raw, encode_json(changed_labels(labels, new)))

    def _try_hooks(self, hidden_label: str | None) -> tuple[list[EnqueueHook], list[tuple[EnqueueHook, Exception]]]:
        """Return the hooks that change the sample, and those that raise with their errors."""
        encoders, errors = [], []
        new = self._as_job(_SAMPLE, hidden_label)
        for hook in self._hooks:
            before = new.payload_raw
            try:
                new = call_hook(hook, new)
            except Exception as error:
                errors.append((hook, error))
            if new.payload_raw != before:
                encoders.append(hook)
        return encoders, errors

    async def _choose(self, decode: Callable[[bytes], Awaitable[bytes]]) -> list[EnqueueHook]:
        hidden_label = None  # not stored yet, because another thread may already be encoding
        encoders, errors = self._try_hooks(None)
        if self._is_payload_decoded and not encoders and not errors:
            # A hook may skip a job that has the label with which it marks encoded payloads, so look for that label.
            for name in self._job().labels or {}:
                if encoders := self._try_hooks(name)[0]:
                    hidden_label = name
                    break
        sample = self._encode_with(encoders, _SAMPLE, hidden_label)
        is_readable = _contents(_SAMPLE) <= _contents(sample)
        with suppress(*_SHAPE_ERRORS):
            if not is_readable and decode_json(await decode(sample)) == decode_json(_SAMPLE):
                self._hidden_label = hidden_label
                return encoders
        was_hidden = not _contents(bytes(self._decoded.payload_raw)) <= _contents(bytes(self._stored.payload_raw))
        for hook, failure in errors:
            if isinstance(hook, MissingHook):
                if was_hidden:
                    raise failure
                continue
            if not isinstance(failure, _SHAPE_ERRORS):
                raise failure
            if not self._is_payload_decoded:
                call_hook(hook, self._job())  # If it fails for the payload too, it may be an encoder that lacks its key.
        only_adds = is_readable and bool(encoders)
        if errors or was_hidden or (not only_adds and (encoders or self._is_payload_decoded)):
            log.warning("checkpoint_not_encoded", reason="the on_enqueue and around hooks do not give every JSON value back unchanged")
        if not only_adds:
            return []
        self._hidden_label, self._additions = hidden_label, _contents(sample)
        return encoders


def payload_or_bytes(raw: bytes) -> Any:
    """Return the value of a payload, or its bytes if it is a blob that is not JSON."""
    try:
        return decode_json(raw)
    except ValueError:
        return raw
