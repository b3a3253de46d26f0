"""Assertions that protect durable state. They survive `python -O` and stop the node, because a corrupt row is worse than a lost node."""

from __future__ import annotations

from typing import NoReturn


class InvariantBroken(AssertionError):
    """A guarantee of the system was violated. The process must exit without sending any more responses."""


def invariant(ok: object, name: str, **facts: object) -> None:
    """Raise `InvariantBroken` unless `ok`. `name` is an invariant from a package docstring, such as `never_lost`."""
    if not ok:
        broken(name, **facts)


def broken(name: str, **facts: object) -> NoReturn:
    """Raise `InvariantBroken`. Hot paths test the condition themselves and call this, so that `facts` are built only on failure."""
    raise InvariantBroken(f"{name}: " + ", ".join(f"{key}={value!r}" for key, value in facts.items()))
