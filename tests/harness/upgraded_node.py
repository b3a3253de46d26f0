"""A test node that starts on data which an earlier release's test node has written, for formats that today's code no longer writes."""

import asyncio
import inspect
import pickle
import subprocess
import sys
from contextlib import asynccontextmanager

from tests.harness.node import START_MS, DirectNode
from tests.harness.releases import FORMAT_OF_RELEASE, release_tree
from wheelsched.core.instants import format_instant

PROGRAM = """
import asyncio, json, pickle, sys
from wheelsched.model.keys import FAMILIES
from wheelsched.testing import open_test_node

{source}

async def main(start, settings, arguments):
    async with open_test_node(start=start, settings=settings, seed=77) as node:
        result = await {name}(node, *arguments)
    store = node.store.crash(1.0)
    return {{family: dict(store.scan(family, b"", b"", 1_000_000)) for family in FAMILIES}}, node.clock.wall_ms(), result

output, sys.stdout = sys.stdout.buffer, sys.stderr
pickle.dump(asyncio.run(main(*pickle.load(sys.stdin.buffer))), output)
"""


async def run_on_release(old_format, fill, *arguments, settings=None):
    """Run `await fill(node, *arguments)` on the release of `old_format`, and return the node's rows, its time and what `fill` returned.

    `fill` runs in another process, so it can use no global name but `json`.
    """
    release = next(commit for commit, version in FORMAT_OF_RELEASE.items() if version == old_format)
    command = [sys.executable, "-c", PROGRAM.format(source=inspect.getsource(fill), name=fill.__name__)]
    given = pickle.dumps((format_instant(START_MS), settings, arguments))

    def run():
        done = subprocess.run(command, cwd=release_tree(release), input=given, capture_output=True)
        assert done.returncode == 0, done.stderr.decode()
        return pickle.loads(done.stdout)

    return await asyncio.to_thread(run)


@asynccontextmanager
async def upgraded_node(old_format, fill, *arguments, settings=None):
    """Yield today's node on the data that `run_on_release` has left, and what `fill` returned."""
    rows, now_ms, result = await run_on_release(old_format, fill, *arguments, settings=settings)
    node = DirectNode(settings=settings, start_ms=now_ms)
    node.store.write(rows)
    await node.store.sync()
    await node.open()
    try:
        yield node, result
    finally:
        await node.close()
