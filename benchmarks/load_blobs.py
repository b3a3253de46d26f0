"""What large uploads cost everybody else: `python -m benchmarks.load_blobs [--seconds 20] [--url s3://bucket/prefix] [--check]`.

Lateness of precise jobs as in `load_lateness`, first alone, then while curl keeps 8 uploads of 64 MiB under way.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

from benchmarks.client import run_loop
from benchmarks.common import Figure, Node, report, running_node, temporary_directory
from benchmarks.load_lateness import measure
from wheelsched.blobs.blobs import UPLOADS_MAX
from wheelsched.core.limits import BLOB_BYTES_MAX


def p99_ms(node: Node, seconds: float) -> float:
    figures = run_loop(measure(node, rate=200, seconds=seconds, workers=32))
    return next(figure.value for figure in figures if figure.name == "lateness at the worker, p99")


def upload(node: Node, file: Path, rate: str, stop: Event) -> int:
    """Again and again; how often."""
    count = 0
    while not stop.is_set():
        command = ["curl", "-sSf", "-XPOST", "-T", str(file), "--limit-rate", rate, f"http://127.0.0.1:{node.port}/v1/blobs"]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        count += 1
    return count


def main() -> int:
    parser = argparse.ArgumentParser(description="Lateness and memory while 8 blobs of 64 MiB are uploaded.")
    parser.add_argument("--seconds", type=float, default=20.0, help="for how long, each of the two (20)")
    parser.add_argument("--rate", default="15M", help="bytes a second of each upload (15M: 1 Gbit/s together)")
    parser.add_argument("--url", default="", help="blobs.url (the node's folder, on the disk of its log)")
    parser.add_argument("--check", action="store_true", help="exit 1 where a bound is broken")
    arguments, stop = parser.parse_args(), Event()
    with temporary_directory() as folder, running_node({"blobs.url": arguments.url}) as node, ThreadPoolExecutor(UPLOADS_MAX) as threads:
        (folder / "blob").write_bytes(os.urandom(BLOB_BYTES_MAX))
        alone_ms, before_bytes = p99_ms(node, arguments.seconds), node.rss_bytes()
        node.reset_peak()
        uploads = [threads.submit(upload, node, folder / "blob", arguments.rate, stop) for _ in range(UPLOADS_MAX)]
        try:
            beside_ms = p99_ms(node, arguments.seconds)
        finally:
            stop.set()
        figures = [
            Figure("uploads", sum(each.result() for each in uploads), "blobs"),
            Figure("lateness p99, alone", alone_ms, "ms"),
            Figure("lateness p99, beside uploads", beside_ms, "ms", 1.5 * alone_ms),
            Figure("memory, more at its peak", (node.rss_peak_bytes() - before_bytes) / 2**20, "MiB", 100.0),
        ]
    return report("8 uploads of 64 MiB beside 200 precise jobs a second", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
