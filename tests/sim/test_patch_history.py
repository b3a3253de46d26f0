"""The chaos test's checker of PATCH requests accepts a correct history, and reports each kind of wrong one."""

from __future__ import annotations

import pytest

from tests.harness.history import Known
from tests.sim.patch_history import Patch, PatchHistory

FIRST = Patch(1, 1, Known.DONE, (2, 1))


def test_a_history_with_a_conflict_and_unknown_outcomes_is_accepted() -> None:
    patches = [FIRST, Patch(2, 1, Known.REFUSED, is_conflict=True), Patch(3, 2), Patch(4, 2), Patch(5, 0, Known.DONE, (4, 5))]
    assert list(PatchHistory(patches, {(1, 0), (3, 3), (4, 5)}).check()) == []


@pytest.mark.parametrize(
    ("patches", "reads", "fault"),
    [
        ([FIRST, Patch(2, 1, Known.DONE, (2, 2))], {(2, 2)}, "version 2 had the payloads [1, 2]"),
        ([FIRST, Patch(2, 1, Known.DONE, (3, 2))], {(3, 2)}, "required version 1, but made version 3"),
        ([Patch(1, 1, Known.DONE, (3, 2)), Patch(2, 0, Known.DONE, (3, 2))], {(3, 2)}, "showed the payload 2"),
        ([Patch(1, 0, Known.DONE, (4, 1)), Patch(2, 0, Known.DONE, (3, 2))], {(2, 1), (4, 1)}, "took effect more than once"),
        ([Patch(1, 1, Known.REFUSED, is_conflict=True)], {(2, 1)}, "was rejected, but took effect"),
        ([Patch(1, 1, Known.REFUSED, is_conflict=True)], {(1, 0)}, "although its condition held"),
        ([FIRST], {(1, 0)}, "changed 0 times"),
    ],
)
def test_a_wrong_history_is_reported(patches: list[Patch], reads: set[tuple[int, int]], fault: str) -> None:
    assert any(fault in found for found in PatchHistory(patches, reads).check())
