"""References between the manual and the code resolve, and a text search of the manual finds the common topics."""

from __future__ import annotations

import re
from itertools import chain
from pathlib import Path

import pytest

from tests.drill.audit import RULES

ROOT = Path(__file__).resolve().parents[2]
PAGES = [*sorted(ROOT.glob("*.md")), ROOT / "tests/cases.md", *ROOT.glob("examples/*/*.md"), *sorted((ROOT / "docs").rglob("*.md"))]

# What a new user searches for, and the page that has to have it in a heading.
LOOK_UPS = {
    "enqueue": "jobs",
    "authentication": "jobs",
    "unique jobs": "jobs",
    "process pool": "workers",
    "timeout": "workers",
    "circuit breaker": "callbacks",
    "DST": "schedules",
    "transaction": "outbox",
    "result": "jobs",
    "rate limit": "queues",
    "dead letter": "retries",
    "checkpoint": "steps",
}


def prose_of(page: Path) -> str:
    return re.sub(r"^( *)```.*?^\1```$", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)


def headings_of(page: Path) -> list[str]:
    return re.findall(r"^#+ (.*)", prose_of(page), re.MULTILINE)


def anchors_of(page: Path) -> set[str]:
    """Return the anchors that GitHub and the site derive from the headings."""
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings_of(page)}


@pytest.mark.parametrize(("term", "page"), LOOK_UPS.items())
def test_a_search_for_a_common_topic_finds_a_heading(term: str, page: str) -> None:
    assert [heading for heading in headings_of(ROOT / f"docs/{page}.md") if term.lower() in heading.lower()]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_link_and_anchor_resolves(page: Path) -> None:
    broken = []
    for link in re.findall(r"\]\((?!https?:)([^)\s]+)\)", prose_of(page)):
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        if not target.exists() or (anchor and anchor not in anchors_of(target)):
            broken.append(link)
    assert not broken


@pytest.mark.slow
def test_pages_and_anchors_that_the_product_names_exist() -> None:
    """Nodes, commands and alerts send their users to these places."""
    patterns = ("wheelsched/**/*.py", "wheelsched/**/*.js", "sdk/typescript/src/**/*.ts", "conf/**/*.*")
    source = "\n".join(path.read_text(encoding="utf-8") for pattern in patterns for path in ROOT.glob(pattern))
    links = set(re.findall(r"(?:docs/|\]\(\.\./)([\w/-]+)\.md(?:#([\w-]+))?", source))
    assert links
    broken = []
    for name, anchor in sorted(links):
        page = ROOT / f"docs/{name}.md"
        if not page.exists() or (anchor and anchor not in anchors_of(page)):
            broken.append((name, anchor))
    assert not broken


def test_tests_named_in_pages_exist() -> None:
    known = set(re.findall(r"def (test_\w+)", "".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("*.py"))))
    named = {name for page in PAGES for name in re.findall(r"`(test_\w+)`", page.read_text(encoding="utf-8"))}
    assert named
    missing = named - known
    assert not missing


def table_rows_of(text: str) -> list[list[str]]:
    """Return the cells of every table row, without the headers and without bold type."""
    return [row.replace("**", "").split(" | ") for row in re.findall(r"^\| (?!---)(.*) \|$(?!\n\| ---)", text, re.MULTILINE)]


def test_each_guarantee_names_a_test_or_a_rule_of_the_drill() -> None:
    """A row of the table of checks quotes the first words of a guarantee, or of a cause of a second run."""
    section = prose_of(ROOT / "docs/contributing/correctness.md").partition("\n## What checks each guarantee\n")[2].partition("\n## ")[0]
    checks = {row[0]: row[1] for row in table_rows_of(section)}
    promises = [row[0] for row in table_rows_of(prose_of(ROOT / "docs/start/guarantees.md").partition("\n### ")[0])]
    assert promises
    assert [next((start for start in checks if promise.startswith(start)), promise) for promise in promises] == list(checks)
    assert not [start for start, check in checks.items() if not re.search(r"rule \d|`test_", check)]
    assert {int(number) for number in re.findall(r"rule (\d+)", section)} <= set(range(1, len(RULES) + 1))
    drill = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests/drill").glob("*.py"))
    assert not [action for action in re.findall(r"after `(\w+)`", section) if f"def {action}(" not in drill]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_modules_that_pages_run_exist(page: Path) -> None:
    for module in re.findall(r"python -m ((?:tests|benchmarks|wheelsched)[\w.]*)", page.read_text(encoding="utf-8")):
        path = ROOT / module.replace(".", "/")
        assert path.with_suffix(".py").exists() or path.is_dir(), module


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_source_files_and_folders_named_in_pages_exist(page: Path) -> None:
    """A path starts at the root of the repository or at `wheelsched/`."""
    package = ROOT / "wheelsched"
    folders = "|".join(["wheelsched", "tests", "benchmarks", "native", *(init.parent.name for init in package.glob("*/__init__.py"))])
    named = re.findall(rf"`((?:{folders})/(?:[a-z0-9_/]+(?:/|\.py|\.pyx|\.js))?)`", prose_of(page))
    assert not [name for name in named if not (ROOT / name).exists() and not (package / name).exists()]


def test_the_index_has_a_line_for_every_page() -> None:
    """Its lists are the navigation of the site."""
    index = (ROOT / "docs/README.md").read_text(encoding="utf-8")
    listed = {"README.md", *re.findall(r"^- \[.*?\]\((.*?)\): \S", index, re.MULTILINE)}
    pages = {page.relative_to(ROOT / "docs").as_posix() for pattern in ("docs/*.md", "docs/*/*.md") for page in ROOT.glob(pattern)}
    assert not pages - listed


@pytest.mark.slow
def test_pages_named_in_code_exist() -> None:
    """By the path from the root, from `docs/`, or beside the file that names them. Nobody can look up a page that lies elsewhere."""
    folders = ("wheelsched", "native", "tests", "benchmarks", "conf")
    files = chain((ROOT / "Makefile", ROOT / "pyproject.toml", ROOT / "setup.py"), *((ROOT / folder).rglob("*.*") for folder in folders))
    for path in files:
        if path.suffix not in (".so", ".c", ".pyc", ".xz") and "node_modules" not in path.parts:
            words = [word for word in path.read_text(encoding="utf-8").split() if ".md" in word and "://" not in word]
            for name in re.findall(r"[\w./-]*\w\.md\b", " ".join(words)):
                assert any((folder / name).exists() for folder in (ROOT, ROOT / "docs", path.parent)), (
                    f"{path.relative_to(ROOT)} names {name}"
                )
