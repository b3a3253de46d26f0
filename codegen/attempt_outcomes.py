"""Writes the tables of sdk/attempt_outcomes.toml into the page on workers."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator
from itertools import product
from typing import Any, Final

from codegen.regions import ROOT, GeneratedFiles, markdown_file, markdown_table

RUNTIMES: Final = {
    "coroutine": "A coroutine",
    "thread": "A thread",
    "pool": "A pool process",
    "django": "Django's Tasks API",
    "node.js": "The TypeScript SDK",
    "test-node": "The test node",
    "exec": "`wheelsched exec`",
}


def difference_rows(table: dict[str, Any]) -> Iterator[list[str]]:
    """Yield a row for each different outcome. A difference without a `cell` is a case that cannot occur, so the manual omits it."""
    for difference in table["differences"]:
        if "cell" in difference:
            reactions = ", or ".join(table["reactions"][name] for name in difference.get("reactions", ())) or "does anything"
            ordinary, acknowledged = difference["cell"]
            for runtime, ending in product(difference["runtimes"], difference["endings"]):
                can_acknowledge = runtime != "exec"
                yield [RUNTIMES[runtime], table["endings"][ending]["title"], reactions, ordinary, acknowledged if can_acknowledge else ""]


def files() -> GeneratedFiles:
    table = tomllib.loads((ROOT / "sdk/attempt_outcomes.toml").read_text(encoding="utf-8"))
    reactions = table["reactions"]
    header = ["what happens, and the handler…", *reactions.values()]
    ordinary, acknowledged = (
        [[row["title"], *(row.get(name, ("", ""))[index] for name in reactions)] for row in table["endings"].values()] for index in (0, 1)
    )
    outcomes = [
        [name, each["status"] + (f", as `{each['error_type']}`" if "error_type" in each else ""), "yes" if each["uses_attempt"] else "no"]
        for name, each in table["outcomes"].items()
    ]
    parts = (
        markdown_table(header, ordinary),
        "Once an attempt is [acknowledged](retries.md#work-that-must-not-run-twice), these rows apply instead:",
        markdown_table(header, [row for row in acknowledged if row not in ordinary]),
        "These cases differ:",
        markdown_table(["in", "what happens", "the handler…", "outcome", "once acknowledged"], list(difference_rows(table))),
        "The outcomes have these effects:",
        markdown_table(["outcome", "the job becomes", "uses an attempt"], outcomes),
    )
    yield markdown_file("docs/start/workers.md", {"outcomes": "\n\n".join(parts)})
