"""Writes the manual's tables of what an import does with each field of a source."""

from __future__ import annotations

from codegen.regions import GeneratedFiles, markdown_file, markdown_table
from wheelsched.cron.importers.fields import TABLES_BY_SOURCE
from wheelsched.cron.importers.fields.table import FieldRow, FieldTable


def files() -> GeneratedFiles:
    regions = {source: "\n\n".join(map(_section, tables)) for source, tables in TABLES_BY_SOURCE.items()}
    yield markdown_file("docs/reference/imported-fields.md", regions)


def _section(table: FieldTable) -> str:
    rows = [[", ".join(f"`{name}`" for name in row.names), row.handling, _detail(row)] for row in table.rows]
    return f"### {table.title}\n\n{markdown_table(['field', 'result', 'detail'], rows)}"


def _detail(row: FieldRow) -> str:
    if row.handling != "problem":
        return row.text
    harmless = " or ".join(dict.fromkeys(f"`{str(value).lower() if isinstance(value, bool) else value}`" for value in row.harmless))
    sentences = (row.text, row.remedy, *([f"the value {harmless} is accepted"] if harmless else []))
    return " ".join(f"{text[:1].upper()}{text[1:]}." for text in sentences)
