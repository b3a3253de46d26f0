"""How long a node takes to convert a format 0 directory: `python -m benchmarks.scenarios.conversion`.

All jobs are scheduled, with payloads of 200 bytes, and lie in one group. The group is unavailable for this time.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from pathlib import Path

import msgspec

from benchmarks.harness.common import Figure, report, temporary_directory
from wheelsched.core.settings import ClusterSettings, NodeSettings, Settings
from wheelsched.model import keys
from wheelsched.model.rows import FORMAT, JobSpec, JobState, decode_counts, encode_index, encode_job
from wheelsched.node.build import open_store
from wheelsched.runtime.metrics import Metrics
from wheelsched.store import Store
from wheelsched.store.raftlog import FIRST_INDEX, FIRST_TERM, Puts, RaftLog

NOW_MS = 1_800_000_000_000
BATCH = 1_000


def _row(fields: list[object]) -> bytes:
    return FORMAT + msgspec.msgpack.encode(fields)


def write_format_0(store: Store, job_count: int) -> None:
    """Write the rows that the first release would have for this many scheduled jobs."""
    rng, spec = random.Random(1), msgspec.msgpack.encode(msgspec.structs.astuple(JobSpec())[:-1])
    for first in range(0, job_count, BATCH):
        puts: Puts = {keys.STATE: {}, keys.JOBS: {}, keys.INDEX: {}}
        for number in range(first, min(first + BATCH, job_count)):
            job_id = (NOW_MS + number).to_bytes(6, "big") + rng.randbytes(10)
            state = JobState(job_id, 0, 1, "default", "mail", 0, 1, NOW_MS + rng.randrange(86_400_000), NOW_MS, NOW_MS)
            place = keys.time_prefix(state.fire_at_ms) + job_id[8:] + job_id[:8]
            puts[keys.STATE][keys.state_key(0, job_id)] = _row([*msgspec.structs.astuple(state)[:31], None])
            puts[keys.JOBS][keys.group_prefix(0) + b"\0" + place] = encode_job(state, spec, b'"%b"' % rng.randbytes(99).hex().encode())
            puts[keys.INDEX][keys.queue_prefix(0, "default", "mail") + place] = encode_index(0, 1, 1)
        store.write(puts)
    RaftLog(store, [0])
    group_state = _row([FIRST_INDEX, FIRST_TERM, NOW_MS, NOW_MS, 0, 0, 0, 0, 0])
    counts = _row([[0, job_count] + [0] * 28])
    store.write({keys.RAFT_META: {b"A\0\0": group_state}, keys.COUNTS: {keys.counts_key(0, "default", "mail"): counts}})


def measure(folder: Path, job_count: int) -> tuple[float, float]:
    """Return the seconds that the conversion takes, by the clock and in CPU time."""
    settings = Settings(cluster=ClusterSettings(group_count=1), node=NodeSettings(data_dir=str(folder)))
    store = open_store(settings, Metrics())
    write_format_0(store, job_count)
    store.close()
    began_s, began_cpu_s = time.monotonic(), time.process_time()
    store = open_store(settings, Metrics())
    taken = time.monotonic() - began_s, time.process_time() - began_cpu_s
    counts = store.get(keys.COUNTS, keys.counts_key(0, "default", "mail"))
    store.close()
    assert counts is not None and decode_counts(counts).stored_bytes > 200 * job_count, "not all jobs were converted"
    return taken


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=1_000_000, help="how many jobs to convert (1,000,000)")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken; this script sets none")
    arguments = parser.parse_args()
    with temporary_directory() as folder:
        wall_s, cpu_s = measure(folder / "data", arguments.jobs)
    figures = [Figure("elapsed time", wall_s, "s"), Figure("CPU time", cpu_s, "s")]
    return report(f"converting {arguments.jobs:,} jobs", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
