"""Writes the tables of docs/metrics.md from the table that /metrics is made from: python docs/draw_metrics.py"""

from pathlib import Path

from wheelsched.runtime.families import PREFIX, SECTIONS

PAGE = Path(__file__).with_name("metrics.md")
MARK = "<!-- From here on: made by docs/draw_metrics.py -->"


def drawn() -> str:
    lines = [PAGE.read_text(encoding="utf-8").partition(MARK)[0] + MARK]
    for title, families in SECTIONS.items():
        lines += ("", f"## {title}", "", "| name | type | labels | meaning |", "| --- | --- | --- | --- |")
        for family in families:
            labels = ", ".join(f"`{label}`" for label in family.labels)
            lines.append(f"| `{PREFIX}{family.name}` | {family.kind} | {labels} | {family.text} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    PAGE.write_text(drawn(), encoding="utf-8")
