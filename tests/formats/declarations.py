"""Lists what the code declares about its data format. A golden log cannot show a new field or value that none of its entries uses.

As a program, it prints the list, and also runs with a release's tree on the path.
"""

import importlib
import pkgutil
from collections.abc import Iterator
from enum import Enum

import msgspec

from wheelsched import model
from wheelsched.api.routes import ROUTES
from wheelsched.core.schemas.callbacks import StoredCallbackTarget
from wheelsched.model.commands import TRAITS, Reply

FILE_NAME = "declarations.txt"


def stored_types() -> set[str]:
    """Return a line for each row, command and enumeration, with its fields or values."""
    lines = set()
    for kind in (*_model_classes(), StoredCallbackTarget):
        if issubclass(kind, msgspec.Struct):
            lines.add(" ".join([f"{kind.__name__}:", *kind.__struct_fields__]))
        elif issubclass(kind, Enum) and issubclass(kind, int):
            lines.add(" ".join([f"{kind.__name__}:", *(f"{name}={member.value}" for name, member in kind.__members__.items())]))
    return lines


def _model_classes() -> Iterator[type]:
    """Yield the classes of `model`, without the effects and replies, which are not stored."""
    for name in {module.name for module in pkgutil.iter_modules(model.__path__)} - {"effects"}:
        module = importlib.import_module(f"{model.__name__}.{name}")
        for value in vars(module).values():
            if isinstance(value, type) and value.__module__ == module.__name__ and value is not Reply:
                yield value


def gated_features() -> dict[str, int]:
    """Return a line for each command and for each request field that needs a format, with that format."""
    features = {f"command {kind.__struct_config__.tag}": traits.since for kind, traits in TRAITS.items()}
    for route in ROUTES:
        features |= {f"{field.name} in {route.method} {route.path}": field.since for field in route.gated_fields}
    return {f"since={since}: {name}": since for name, since in features.items()}


def declarations() -> list[str]:
    return sorted({*stored_types(), *gated_features()})


if __name__ == "__main__":
    print(*declarations(), sep="\n")
