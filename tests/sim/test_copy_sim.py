"""Groups that travel as sorted files keep every promise of the cluster simulation, and deliberate bugs in their installation are caught."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.harness.logs import quiet_logs
from tests.sim.cluster_sim import SeedFailed
from tests.sim.copy_sim import run_seed
from tests.sim.test_cluster_sim import InstallsUnmarked, with_transfers
from wheelsched.cluster.replication.file_snapshots import files_to_ingest
from wheelsched.cluster.replication.snapshot_transfer import SnapshotTransfers

STEPS = 25


def test_copies_survive_faults():
    quiet_logs()
    counts = Counter()
    for seed in (*range(4), 16):
        counts.update(run_seed(seed, steps=STEPS))
    assert counts["crashes with received files"] and counts["installed again"]


class IngestsBeforeTheMarkerIsDurable(SnapshotTransfers):
    async def run(self):
        while True:
            replica, marker = await self._to_ingest.get()
            for file in files_to_ingest(self._store, marker):
                await self._store.files.ingest(*file)
            self.installing[replica] = None
            self._touch(replica)


@pytest.mark.parametrize("mutant", [InstallsUnmarked, IngestsBeforeTheMarkerIsDurable])
def test_a_bug_in_the_installation_is_caught(mutant):
    quiet_logs()
    with pytest.raises(SeedFailed, match=r"applied_agrees|db/incoming"):
        for seed in (16, *range(60)):  # the first is known to show both
            run_seed(seed, steps=STEPS, replicas_type=with_transfers(mutant))
