"""Imports an application by its name, `MODULE:APP`. The worker command does this once, and so does each pool process."""

from __future__ import annotations

import importlib
from typing import Any, TypeVar

from wheelsched.worker.attempt.hooks import Hooks
from wheelsched.worker.payloads.producer import Producer


class LoadableApp:
    """The part of an `App` that a pool process uses."""

    _hooks: Hooks
    _producer: Producer
    _loaded_as: str | None


A = TypeVar("A", bound=LoadableApp)


def load(spec: str, kind: type[A]) -> A:
    """Import and return the app that `spec` names. Raise ValueError if the module has no such `kind` of object."""
    module_name, _, attribute = spec.partition(":")
    if not module_name:
        raise ValueError(f"{spec!r} does not name a module; write it as module:app")
    found: Any = importlib.import_module(module_name)
    for name in (attribute or "app").split("."):
        if not hasattr(found, name):
            raise ValueError(f"cannot load {spec!r}, because {found!r} has no {name!r}; write it as module:app")
        found = getattr(found, name)
    if not isinstance(found, kind):
        raise ValueError(f"{spec!r} is a {type(found).__name__}, not an App")
    found._loaded_as = spec
    return found
