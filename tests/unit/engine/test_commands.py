"""Every command can be read from the log, and has its rule."""

from __future__ import annotations

from typing import get_args

from wheelsched.engine.state_machine import _HANDLERS
from wheelsched.model.commands import AnyCommand, Command, Create, CreateFlow


def test_each_command_is_read_from_the_log_and_has_a_rule() -> None:
    """A leader applies what it wrote without reading it: one that is missing in `AnyCommand` would end the followers, and each restart."""
    commands = {*Command.__subclasses__(), *Create.__subclasses__(), *CreateFlow.__subclasses__()}
    assert set(get_args(AnyCommand)) == commands
    assert set(_HANDLERS) == commands
