"""Writes the manual's tables of metrics from their definitions."""

from __future__ import annotations

from codegen.regions import GeneratedFiles, markdown_file, markdown_table
from wheelsched.runtime.metric_families import PREFIX, SECTIONS, MetricFamily


def files() -> GeneratedFiles:
    header = ["name", "type", "labels", "meaning"]
    tables = (f"### {title}\n\n{markdown_table(header, [_row(family) for family in families])}" for title, families in SECTIONS.items())
    yield markdown_file("docs/reference/metrics.md", {"metrics": "\n\n".join(tables)})


def _row(family: MetricFamily) -> list[str]:
    return [f"`{PREFIX}{family.name}`", family.kind, ", ".join(f"`{label}`" for label in family.labels), family.text]
