"""Writes the table of sdk/attempt_outcomes.toml into the worker's reference."""

from __future__ import annotations

import tomllib

from codegen.regions import ROOT, GeneratedFiles, markdown_file, markdown_table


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
        "The outcomes have these effects:",
        markdown_table(["outcome", "the job becomes", "uses an attempt"], outcomes),
        "\n".join(f"- {difference['reason']}" for difference in table["differences"]),
    )
    yield markdown_file("docs/start/workers.md", {"outcomes": "\n\n".join(parts)})
