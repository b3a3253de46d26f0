"""Measure how large uploads affect other jobs: `python -m benchmarks.scenarios.blobs [--seconds 50] [--url s3://bucket/prefix] [--check]`.

It measures the lateness of precise jobs as `lateness.py` does. Rounds alternate between no other load and 8 concurrent uploads of 64 MiB
from curl. Benchmarks are confined to loopback, so set `TESTS_USE_NETWORK=1` if `--url` names a real bucket.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from benchmarks.harness.client import run_loop
from benchmarks.harness.common import BenchmarkFailed, Figure, Node, report, running_node, temporary_directory
from benchmarks.scenarios.lateness import felt
from wheelsched.core.limits import BLOB_BYTES_MAX
from wheelsched.services.blobs.service import UPLOADS_MAX


async def upload(node: Node, file: Path, rate: str, stop: asyncio.Event) -> None:
    """Again and again."""
    while not stop.is_set():
        options = ["-sSf", "-XPOST", "-T", str(file), "--limit-rate", rate]
        curl = await asyncio.create_subprocess_exec("curl", *options, f"{node.url}/v1/blobs", stdout=subprocess.DEVNULL)
        if await curl.wait():
            raise BenchmarkFailed("an upload failed")


@asynccontextmanager
async def uploads(node: Node, file: Path, rate: str, more_bytes: list[int]) -> AsyncIterator[None]:
    stop, before_bytes = asyncio.Event(), node.rss_bytes()
    node.reset_peak()
    async with asyncio.TaskGroup() as tasks:
        for _ in range(UPLOADS_MAX):
            tasks.create_task(upload(node, file, rate, stop))
        yield
        stop.set()
    more_bytes.append(node.rss_peak_bytes() - before_bytes)


def main() -> int:
    parser = argparse.ArgumentParser(description="Lateness and memory while 8 blobs of 64 MiB are uploaded.")
    parser.add_argument("--seconds", type=float, default=50.0, help="with uploads, and without; a fifth should see one through (50)")
    parser.add_argument("--rate", default="15M", help="bytes a second of each upload (15M: 1 Gbit/s together)")
    parser.add_argument("--url", default="", help="blobs.url (the node's folder, on the disk of its log)")
    parser.add_argument("--check", action="store_true", help="exit 1 where a bound is broken")
    arguments = parser.parse_args()
    with temporary_directory() as folder, running_node({"blobs.url": arguments.url}) as node:
        (folder / "blob").write_bytes(os.urandom(BLOB_BYTES_MAX))
        os.sync()
        more_bytes: list[int] = []
        uploading = partial(uploads, node, folder / "blob", arguments.rate, more_bytes)
        figures = run_loop(felt(node, "uploads", uploading, arguments.seconds, times_max=1.5))
        figures.append(Figure("memory, more at its peak", max(more_bytes) / 2**20, "MiB", 100.0, "the jobs' too"))
    return report("8 uploads of 64 MiB beside 200 precise jobs a second", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
