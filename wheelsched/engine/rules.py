"""The table of rules. A rule is the function that applies one kind of command, and `@rule(Command)` registers it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

from wheelsched.engine.context import ApplyContext
from wheelsched.model.command_traits import format_error
from wheelsched.model.commands import TRAITS, Command, Reply
from wheelsched.model.formats import OLDEST_REPLAYED

_Command = TypeVar("_Command", bound=Command)
Rule = Callable[[ApplyContext, _Command], Reply]

RULES: Final[dict[type[Command], Rule[Any]]] = {}


def rule(kind: type[_Command]) -> Callable[[Rule[_Command]], Rule[_Command]]:
    """Register the decorated function as the rule of a command. `state_machine.py` must import the function's module.

    The rule is not called before the group has switched to the format that the command's traits name in `since`.
    """

    def register(function: Rule[_Command]) -> Rule[_Command]:
        if kind in RULES:
            raise TypeError(f"the command {kind.__name__} has two rules")
        RULES[kind] = _gated(function) if TRAITS[kind].since > OLDEST_REPLAYED else function
        return function

    return register


def _gated(function: Rule[_Command]) -> Rule[_Command]:
    def apply(context: ApplyContext, command: _Command) -> Reply:
        if (error := format_error(command, context.group_state.format)) is not None:
            return Reply(refusal=error.code, detail=error.detail)
        return function(context, command)

    return apply


def require_all_rules() -> None:
    """Raise `TypeError` if a command has no rule, which would stop every replica that applied it."""
    if missing := [kind.__name__ for kind in TRAITS if kind not in RULES]:
        raise TypeError(f"no rule for {', '.join(missing)}: add @rule(...), and import its module in engine/state_machine.py")
