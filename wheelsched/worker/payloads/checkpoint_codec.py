"""Encodes an attempt's checkpoint with the hooks that encode and decode the app's payloads.

Hooks have many other uses, and some understand only payloads of one shape. So a checkpoint is encoded only by hooks that have restored a
sample exactly. That trial happens before the attempt's first step, so that a failure does not waste the step's work.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import structlog
from msgspec.structs import replace

from wheelsched.client import ClaimedJob, NewJob
from wheelsched.client.blocking_transport import finished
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


class CheckpointCodec:
    """The encoding of one attempt's checkpoints.

    Args:
        hooks: The app's `on_enqueue` hooks.
        job: The running job with its decoded payload. The hooks get a copy that has a checkpoint as its payload.
        decode: Passes an encoded checkpoint through the `around` hooks that replace payloads.
        decode_blocking: Does the same in a thread.
        is_payload_decoded: Whether a hook has replaced the job's payload, which shows that this worker has its keys.
    """

    def __init__(
        self,
        hooks: Sequence[EnqueueHook],
        job: Callable[[], NewJob],
        decode: Callable[[bytes], Awaitable[bytes]],
        decode_blocking: Callable[[bytes], bytes],
        *,
        is_payload_decoded: bool,
    ) -> None:
        self._is_payload_decoded = is_payload_decoded
        self._hooks, self._job, self._decode, self._decode_blocking = hooks, job, decode, decode_blocking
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
        return self._encode_with(self._encoders, checkpoint, self._hidden_label)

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
        with suppress(*_SHAPE_ERRORS):
            if encoders and decode_json(await decode(sample)) == decode_json(_SAMPLE):
                self._hidden_label = hidden_label
                return encoders
        for hook, failure in errors:
            if not isinstance(failure, _SHAPE_ERRORS):
                raise failure
            if not self._is_payload_decoded:
                call_hook(hook, self._job())  # If it fails for the payload too, it may be an encoder that lacks its key.
        if encoders or errors or self._is_payload_decoded:
            log.warning("checkpoint_not_encoded", reason="the on_enqueue and around hooks do not give every JSON value back unchanged")
        return []


def payload_or_bytes(raw: bytes) -> Any:
    """Return the value of a payload, or its bytes if it is a blob that is not JSON."""
    try:
        return decode_json(raw)
    except ValueError:
        return raw
