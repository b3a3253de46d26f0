"""Derives the options of `queues set` and `tenants put` from the declarations of their settings."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click
import msgspec

from wheelsched.core.schemas.declarations import DeclaredField, declared_fields

F = TypeVar("F", bound=Callable[..., Any])


def setting_options(model: type[msgspec.Struct], parsing: Callable[[DeclaredField], dict[str, Any]]) -> Callable[[F], F]:
    """Return a decorator that adds an option for each of the model's settings, which the command receives under the setting's name.

    `parsing` returns a setting's arguments for `click.option`. Its `help` is appended to the description, and `negatable` adds `--no-…`.
    """

    def decorate(command: F) -> F:
        for setting in reversed(declared_fields(model)):
            options = parsing(setting)
            flag = setting.flag or "--" + (setting.name.removesuffix("_s") if setting.is_duration else setting.name).replace("_", "-")
            if options.pop("negatable", False):
                flag += f"/--no-{flag.removeprefix('--')}"
            options["help"] = f"{setting.description} {options.get('help', '')}".rstrip()
            command = click.option(flag, setting.name, **options)(command)
        return command

    return decorate
