"""Every command can be read from the log and has a rule, and a new command waits for its format."""

from dataclasses import replace
from types import SimpleNamespace
from typing import get_args

import pytest

from wheelsched.engine import rules
from wheelsched.model import commands
from wheelsched.model.commands import TRAITS, AnyCommand, Command, Create, CreateFlow, CreateInFanOut, CreateWithKey, Redrive, Reply, RunNow


def test_each_command_is_read_from_the_log_and_has_a_rule():
    bases = (Command, Create, CreateFlow, CreateWithKey, CreateInFanOut, Redrive, commands.Cancel)
    kinds = {kind for base in bases for kind in base.__subclasses__()}
    assert set(get_args(AnyCommand)) == set(rules.RULES) == kinds


def test_a_subclass_does_not_inherit_traits(monkeypatch):
    assert TRAITS[Create].constant_work and not TRAITS[CreateFlow].constant_work
    monkeypatch.delitem(TRAITS, CreateFlow)
    with pytest.raises(TypeError, match="CreateFlow has no @traits"):
        commands._require_traits(Command)


def test_a_command_needs_exactly_one_rule(monkeypatch):
    with pytest.raises(TypeError, match="RunNow has two rules"):
        rules.rule(RunNow)(lambda context, command: Reply())
    monkeypatch.delitem(rules.RULES, RunNow)
    with pytest.raises(TypeError, match="no rule for RunNow"):
        rules.require_all_rules()


@pytest.mark.parametrize(("group_format", "refusal"), [(8, "unavailable"), (9, "")])
def test_a_rule_is_not_called_before_the_format_of_its_command(monkeypatch, group_format, refusal):
    monkeypatch.setitem(TRAITS, RunNow, replace(TRAITS[RunNow], since=9))
    monkeypatch.setattr(rules, "RULES", {})
    rules.rule(RunNow)(lambda context, command: Reply())
    context = SimpleNamespace(group_state=SimpleNamespace(format=group_format))
    assert rules.RULES[RunNow](context, RunNow(bytes(16), "t")).refusal == refusal
