"""The machine agrees with the obvious model, on any commands in any order, and with itself on every replica."""

from __future__ import annotations

import random

import pytest
from hypothesis import example, given, settings
from msgspec.structs import replace

from tests.harness.process import share
from tests.support.builders import one_by_one
from tests.support.engine_model import MOVES_SEEN, STEPS, Step, merged, play_again, random_stories, told, waiting_stories
from wheelsched.model import keys
from wheelsched.model.rows import decode_attempt
from wheelsched.model.states import FINAL, LEGAL, Status

SUCCESS_WITH_BLOB = [Step("create", "a", 0, 0, True), Step("claim", "a", 0, 0, False), Step("complete", "a", 0, 5, False)]


@pytest.mark.slow
@settings(max_examples=share(400), deadline=None)
@given(steps=STEPS)
@example(steps=[*SUCCESS_WITH_BLOB, Step("complete", "a", 0, 25, False), Step("discard", "a", 0, 0, False)])
@example(steps=[*SUCCESS_WITH_BLOB, *(Step("purge", "a", 700, number, False) for number in range(5))])
def test_the_machine_does_what_the_obvious_model_does(steps: list[Step]) -> None:
    """Method: statuses, versions, attempts, tokens, refusals after every entry (`token_grows`, `one_live_lease`, `never_early`);
    rows of all families and counts by `EngineGroup.check`; every change of a seen status by the table of moves."""
    story = told(steps)
    for before, cause, after in sorted(story.moves):
        assert (before, cause, after) in MOVES_SEEN, (before.name, cause, after.name)


def without_entry_bounds(reader):
    """Leave out what records where an entry began: the feed's rows, and the feed position in each row of a job's history."""
    rows = reader.without_feed()
    return rows | {keys.ATTEMPTS: {key: replace(decode_attempt(row), event_count=0) for key, row in rows[keys.ATTEMPTS].items()}}


@pytest.mark.slow
@settings(max_examples=share(200), deadline=None)
@given(steps=STEPS)
@example(steps=[Step("create", "a", 0, 0, False), Step("cancel", "a", 0, 0, False)])
def test_two_replicas_hold_the_same_bytes(steps: list[Step]) -> None:
    """`applied_agrees`, whether rows were read ahead or one by one, and however the commands of one stamp fall into entries."""
    story = told(steps)
    for entries, keeps_cache in ((story.entries, False), (merged(story.entries), True), (merged(story.entries), False)):
        group, effects = play_again(entries, keeps_cache=keeps_cache)
        if entries is story.entries:
            assert group.reader.families == story.group.reader.families
        assert without_entry_bounds(group.reader) == without_entry_bounds(story.group.reader)
        assert group.state == story.group.state
        assert one_by_one(effects) == one_by_one(story.all_effects)


@pytest.mark.slow
def test_random_stories_reach_every_move() -> None:
    """The model test is worth little if its stories never get anywhere. Method: the moves of a fixed set of them."""
    seen = set()
    for story in random_stories(random.Random(7), 250):
        seen |= story.moves
    # A discard leaves no job to be seen afterwards.
    reached = {(before, after) for before, _, after in seen} | {(before, Status.DISCARDED) for before in FINAL}
    expected = LEGAL - {(Status.DEAD, Status.SUCCEEDED)}  # That needs an acknowledgement, which these stories never send.
    assert reached >= expected, [(before.name, after.name) for before, after in sorted(expected - reached)]
    assert seen <= MOVES_SEEN


@pytest.mark.slow
def test_stories_of_waits_agree_with_the_model_and_reach_every_case() -> None:
    stories = list(waiting_stories(random.Random(7), 200))
    assert set().union(*(story.moves for story in stories)) <= MOVES_SEEN
    assert set().union(*(story.model.reached for story in stories)) == {
        *("a job sleeps", "a signal wakes a job", "a signal comes before the snooze", "a signal is repeated", "a signal is late"),
        *("attempts are earned", "a first attempt earns nothing", "a last attempt earns nothing", "a run ends a backoff"),
    }
