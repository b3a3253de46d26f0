"""Pages that are made from the code, and code that stands in pages."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from xml.etree import ElementTree

import click
import pytest

from wheelsched import __version__
from wheelsched.api.routes import ROUTES
from wheelsched.cli.main import COMMANDS, cli
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.states import LEGAL, MOVES, Status
from wheelsched.runtime.config import KEYS

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted((ROOT / "docs").rglob("*.md"))]


def test_the_table_of_states_has_every_legal_move_and_no_other() -> None:
    rows = re.findall(r"\| ([A-Z_]+) \| ([A-Z_]+) \| (.+) \|", (ROOT / "docs/reference/job-states.md").read_text(encoding="utf-8"))
    assert {(Status[before], Status[after]) for before, after, _ in rows} == LEGAL
    assert sum(len(causes.split(", ")) for _, _, causes in rows) == len(MOVES)


def test_the_diagram_of_a_job_shows_only_legal_moves() -> None:
    arrows = ElementTree.parse(ROOT / "docs/diagrams/job-life.svg").findall("{*}path[@id]")
    assert arrows and {tuple(Status[name] for name in arrow.attrib["id"].split("-")) for arrow in arrows} <= LEGAL


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_settings_named_in_pages_exist(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    sections = "|".join(sorted({name.split(".")[0] for name in KEYS}))
    named = set(re.findall(rf"`((?:{sections})\.[a-z_]+)`", text)) - {"model.rows.status_of", "node.client", "node.pem", "node.key"}
    assert named <= {*KEYS, *(name.rpartition(".")[0] for name in KEYS)}


def test_the_generated_references_have_every_endpoint_command_and_setting() -> None:
    http, commands, settings = (
        (ROOT / f"docs/reference/{name}.md").read_text(encoding="utf-8") for name in ("http", "commands", "settings")
    )
    assert not [route.path for route in ROUTES if f"\n### `{route.method} {route.path}`\n" not in http]
    assert not [name for name in COMMANDS if f"\n## wheelsched {name}\n" not in commands]
    assert not [name for name in KEYS if f"\n| `{name}` |" not in settings]


def test_commands_in_pages_exist() -> None:
    for page in PAGES:
        blocks = "\n".join(re.findall(r"```\w*\n(.*?)```", page.read_text(encoding="utf-8"), re.DOTALL))
        for line in re.findall(r"^wheelsched ([\w-]+)(?: ([\w-]+))?", blocks, re.MULTILINE):
            command = cli.get_command(click.Context(cli), line[0])
            assert command is not None, f"{page.name}: wheelsched {line[0]}"
            if isinstance(command, click.Group):
                assert command.get_command(click.Context(command), line[1]), f"{page.name}: wheelsched {' '.join(line)}"


def test_every_dependency_is_explained() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    text = (ROOT / "docs/contributing/dependencies.md").read_text(encoding="utf-8").lower()
    wanted = [*project["dependencies"], *(name for extra in project["optional-dependencies"].values() for name in extra)]
    for requirement in wanted:
        name = re.split(r"[<>=!~;\[ ]", requirement)[0].lower()
        assert name in text, f"docs/contributing/dependencies.md does not say what {name} is for"


def test_this_version_has_its_section() -> None:
    assert f"## {__version__}" in (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")


def test_the_example_of_postponing_a_switch_names_the_previous_format() -> None:
    """A node whose data has a higher format than `format_max` does not start."""
    assert set(re.findall(r"format_max: (\d+)", (ROOT / "docs/operate/upgrading.md").read_text(encoding="utf-8"))) == {
        str(NEWEST_FORMAT - 1)
    }


def test_no_page_or_setting_names_a_path_of_one_machine() -> None:
    for path in [*PAGES, ROOT / "Makefile", ROOT / ".ci/run", *(ROOT / "conf").rglob("*.*")]:
        assert not re.search(r"/(work|home|root|Users)/", path.read_text(encoding="utf-8")), path
