"""Writes the table of sdk/attempt_outcomes.toml into the worker's reference."""

from __future__ import annotations

import tomllib

from codegen.regions import ROOT, GeneratedFiles, markdown_file, markdown_table


def files() -> GeneratedFiles:
    table = tomllib.loads((ROOT / "sdk/attempt_outcomes.toml").read_text(encoding="utf-8"))
    reactions = table["reactions"]
    cells = [[row["title"], *(" / ".join(dict.fromkeys(row.get(name, ()))) for name in reactions)] for row in table["endings"].values()]
    outcomes = [
        [name, each["status"] + (f", as `{each['error_type']}`" if "error_type" in each else ""), "yes" if each["uses_attempt"] else "no"]
        for name, each in table["outcomes"].items()
    ]
    parts = (
        markdown_table(["what happens, and the handler…", *reactions.values()], cells),
        markdown_table(["outcome", "the job becomes", "uses an attempt"], outcomes),
        "\n".join(f"- {difference['reason']}" for difference in table["differences"]),
    )
    yield markdown_file("docs/reference/worker.md", {"outcomes": "\n\n".join(parts)})
