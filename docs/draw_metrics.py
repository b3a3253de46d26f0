"""Builds the tables of metrics from their definitions. `build_site.py` appends them to the page on metrics; they are not committed."""

from wheelsched.runtime.metric_families import PREFIX, SECTIONS


def drawn() -> str:
    lines: list[str] = []
    for title, families in SECTIONS.items():
        lines += ("", f"## {title}", "", "| name | type | labels | meaning |", "| --- | --- | --- | --- |")
        for family in families:
            labels = ", ".join(f"`{label}`" for label in family.labels)
            lines.append(f"| `{PREFIX}{family.name}` | {family.kind} | {labels} | {family.text} |")
    return "\n".join(lines) + "\n"
