"""The cluster simulation with groups that travel as sorted files: `python -m tests.sim.copy_sim --seed S --seeds N`.

Each seed keeps its own faults, but has short logs and frequent crashes, so that groups are copied often. The invariants are those of
`cluster_sim.py`.
"""

from __future__ import annotations

import argparse
import asyncio
import random
from collections import Counter
from dataclasses import replace

from tests.harness.logs import quiet_logs
from tests.harness.virtual_loop import VirtualLoop
from tests.sim.cluster_sim import GROUPS, SeedFailed, SimNode, Simulation
from tests.sim.seed_options import add_seed_options, seeds_of
from wheelsched.cluster.replication.multi_raft import MultiRaft


class CopySimulation(Simulation):
    def __post_init__(self) -> None:
        super().__post_init__()
        rng, profile = random.Random(f"files {self.seed}"), self.profile
        row_bytes = rng.choice((200, 1_000, 20_000))
        settings = replace(profile.settings, compact_entries=4, keep_entries=8, file_snapshot_bytes_min=0, file_row_bytes=row_bytes)
        self.profile = replace(profile, settings=settings, crashes=max(profile.crashes, 0.4), loss=min(profile.loss, 0.02))

    def _restart(self, node: SimNode) -> None:
        if node.store.files.held:
            self.counted("crashes with received files")
        super()._restart(node)

    def _is_arriving(self, node: SimNode) -> bool:
        return bool(node.store.files.held) and self.rng.random() < 0.05

    def _is_installing(self, node: SimNode) -> bool:
        is_ingesting = any(node.member(group).installation is not None for group in GROUPS)
        return (is_ingesting and self.rng.random() < 0.1) or super()._is_installing(node)


def run_seed(seed: int, *, steps: int, replicas_type: type[MultiRaft] = MultiRaft) -> dict[str, int]:
    """Run one seed, and return how often each kind of event occurred."""
    simulation = CopySimulation(seed, steps, replicas_type=replicas_type)
    try:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(simulation.run())
    except Exception as error:
        raise SeedFailed(f"{error}\nreplay: python -m tests.sim.copy_sim --seed {seed} --steps {steps}") from error
    return simulation.counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_seed_options(parser)
    parser.add_argument("--steps", type=int, default=40)
    arguments = parser.parse_args()
    quiet_logs()
    counts: Counter[str] = Counter()
    for seed in seeds_of(arguments):
        counts.update(run_seed(seed, steps=arguments.steps))
    print(dict(counts))


if __name__ == "__main__":
    main()
