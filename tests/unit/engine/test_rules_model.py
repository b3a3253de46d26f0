"""The engine agrees with the model of the rules of formats 8 and 9 before and after each switch, with the compiled code and without it."""

from collections import Counter

import pytest

from tests.support.rules_model import RulesStory
from wheelsched.engine import fast_path

SITUATIONS = {
    "another task is left alone",
    "a replaced job is not retried",
    "a replaced job dies",
    "a replaced job leaves no dead letter",
    "a start ends a waiting retry",
    "a child stops its parent",
    "a parent runs regardless",
    "a child with a key is no rival",
    "a parent is told to run regardless",
    "a parent takes its dead children along",
    "the queue's policy applies",
    "the function's policy applies",
    "the function's timeout applies",
    "a blob goes with its job",
    "a task inherits its payload's details",
    "a task inherits only the payload",
    "a run has its own details",
    "a run's details are ignored",
}


@pytest.mark.slow
@pytest.mark.parametrize("is_plain", [False, True], ids=["as built", "plain"])
def test_the_engine_follows_the_model_across_the_switch(is_plain, monkeypatch):
    if is_plain:
        monkeypatch.setattr(fast_path, "COMPILED_RULES", None)
    reached = Counter()
    for seed in range(8):
        story = RulesStory(seed)
        story.play(30)
        story.switch()
        story.play(150)
        story.switch_to_format_9()
        story.play(100)
        reached += story.reached
    assert reached.keys() == SITUATIONS
