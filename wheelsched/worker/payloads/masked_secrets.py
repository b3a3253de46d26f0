"""Secrets in a step's result, such as pydantic's `SecretStr`, of which JSON keeps only a mask."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, Final, NoReturn

from wheelsched.client import ResultUnavailable
from wheelsched.client.encoding import encode_json
from wheelsched.worker.payloads.annotations import fields_of, is_record

_MASK: Final = "**********"


def find_masks(value: Any, raw: bytes) -> set[str]:
    """Return the masks of the secrets in `value` that appear in the value's JSON, `raw`."""
    masks = {mask for secret in _secrets_in(value) if secret.get_secret_value() for mask in (_MASK, str(secret))}
    return {mask for mask in masks if encode_json(mask) in raw}


def disable_masked_secrets(decoded: Any) -> None:
    """Make each secret that was decoded from its own mask raise when it is used, so that the mask is never used as a password."""
    for secret in _secrets_in(decoded):
        content = secret.get_secret_value()
        if content and (content.decode(errors="replace") if isinstance(content, bytes) else content) in (_MASK, str(secret)):
            object.__setattr__(secret, "__class__", _unreadable(secret.__class__))


def _secrets_in(value: Any) -> Iterator[Any]:
    """Yield the readable secrets in a value."""
    pending, seen = [value], set()
    while pending:
        if isinstance(item := pending.pop(), str | int | float | None) or id(item) in seen:
            continue
        seen.add(id(item))
        if (read := getattr(type(item), "get_secret_value", None)) is not None:
            if read is not _UnsavedValue:
                yield item
        elif is_record(kind := item.__class__):
            pending += (getattr(item, name, None) for name in fields_of(kind))
        elif isinstance(item, Mapping | list | tuple | deque | set | frozenset):
            pending += item.values() if isinstance(item, Mapping) else item


class _UnsavedValue:
    """Raises on any use but a truth test. `get_secret_value` itself must not raise, because pydantic calls it to write the mask."""

    def _raise(self, *_: object) -> NoReturn:
        raise ResultUnavailable("a step has saved only the mask of this secret; use it inside the step, or fetch it again")

    def __bool__(self) -> bool:
        return True

    __str__ = __repr__ = __bytes__ = __format__ = __getattr__ = __getitem__ = __len__ = __add__ = __radd__ = __eq__ = __hash__ = _raise


@cache
def _unreadable(kind: type) -> type:
    """Return a subclass that can still be printed, compared and serialised."""
    members = {
        "__slots__": (),
        "get_secret_value": _UnsavedValue,
        "__str__": lambda _: _MASK,
        "__repr__": lambda _: f"{kind.__name__}({_MASK!r})",
        "__eq__": lambda secret, other: type(other) is type(secret),
        "__hash__": lambda _: hash(_MASK),
    }
    return type(kind.__name__, (kind,), members)
