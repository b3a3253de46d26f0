"""How long changing a fair queue's settings blocks a node: `python -m benchmarks.scenarios.key_settings_stall [KEYS]`.

Each key has one due job. The figure is the most CPU time between two iterations of the event loop, until all jobs are ready again.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import time

from benchmarks.harness.common import temporary_directory
from benchmarks.scenarios.job_key_instructions import create, open_node
from tests.harness.http import call


async def main(folder: str, key_count: int) -> None:
    gc.disable()  # a collection would count against whichever step it interrupts
    async with open_node(folder) as node:
        await call(node, "PUT", "/v1/queues/q", {"fair_keys": True, "ordered_keys": True})
        for start in range(0, key_count, 1_000):
            await create(node, range(start, start + 1_000))
        queue = node.dispatcher.queues.ensure("default", "q")
        for name, settings in (("ordered_keys", {"fair_keys": True}), ("fair_keys", {})):
            change, longest_s = asyncio.create_task(call(node, "PUT", "/v1/queues/q", settings)), 0.0
            while not change.done() or any(queue.spilled()) or (settings and queue.key_count(0) < 0.98 * key_count):
                began_s = time.thread_time()
                await asyncio.sleep(0)
                longest_s = max(longest_s, time.thread_time() - began_s)
            await change
            print(f"turning {name} off  {longest_s * 1_000:.1f} ms")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keys", type=int, nargs="?", default=100_000)
    options = parser.parse_args()
    with temporary_directory() as directory:
        asyncio.run(main(str(directory), options.keys))
