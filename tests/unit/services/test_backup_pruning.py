"""Pruning a continuous backup never deletes an intact base copy in favour of a lost one."""

import pytest

from wheelsched.services.backup.continuous.layout import BaseCopy, LogChain
from wheelsched.services.backup.continuous.pruning import drop_expired


def chain_of(times):
    bases = [BaseCopy(id=str(at), index=at, time_ms=at, segment=at, log_bytes=0, parts=1, rows=1, bytes=1) for at in times]
    return LogChain(first_segment=times[0], next_segment=times[-1] + 1, index=times[-1], until_ms=times[-1], bases=bases)


@pytest.mark.parametrize(
    ("times", "lost", "kept"),
    [
        ([[1, 2, 9]], "", [[2, 9]]),
        ([[1, 2, 9]], "2", [[1, 2, 9]]),
        ([[1, 2, 3]], "3", [[2, 3]]),
        ([[1], [2]], "", [[2]]),
        ([[1], [2]], "2", [[1], [2]]),
        ([[1], [2], [3]], "3", [[2], [3]]),
        ([[1, 6], [7]], "", [[1, 6], [7]]),
    ],
)
def test_the_newest_intact_copy_before_the_retention_limit_is_kept_with_its_log(times, lost, kept):
    chains = [chain_of(each) for each in times]
    drop_expired(chains, 5, {lost})
    assert [[base.time_ms for base in chain.bases] for chain in chains] == kept
    assert [chain.first_segment for chain in chains] == [each[0] for each in kept]
