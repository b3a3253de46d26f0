"""References between the manual and the code resolve, and a text search of the manual finds the common topics."""

from __future__ import annotations

import fnmatch
import re
from functools import cache
from itertools import chain
from pathlib import Path

import pytest

from tests.drill.audit import RULES

ROOT = Path(__file__).resolve().parents[2]
PAGES = [*sorted(ROOT.glob("*.md")), ROOT / "tests/cases.md", *ROOT.glob("examples/*/*.md"), *sorted((ROOT / "docs").rglob("*.md"))]
# The recording names the last release's pages, and this file names missing ones on purpose.
WITH_OTHER_PAGES = ("tests/public/*.json", Path(__file__).name)
BUILT_SUFFIXES = (".so", ".pyd", ".c", ".pyc", ".xz")

# What a new user searches for, and the page that has to have it in a heading.
LOOK_UPS = {
    "enqueue": "guides/jobs",
    "authentication": "guides/jobs",
    "unique jobs": "guides/jobs",
    "process pool": "start/workers",
    "timeout": "start/workers",
    "circuit breaker": "guides/callbacks",
    "DST": "start/schedules",
    "transaction": "guides/outbox",
    "result": "guides/jobs",
    "rate limit": "guides/queues",
    "dead letter": "start/retries",
    "checkpoint": "guides/steps",
}

# The page that shows the descriptions in these files. Their Markdown links are relative to it. The Python reference shows the rest.
DRAWN_ON = {
    "wheelsched/core/schemas/": "docs/reference/http.md",
    "wheelsched/api/": "docs/reference/http.md",
    "wheelsched/core/problems.py": "docs/reference/problems.md",
    "wheelsched/core/settings.py": "docs/reference/settings.md",
    "wheelsched/cron/importers/": "docs/reference/imported-fields.md",
    "wheelsched/runtime/metric_families.py": "docs/reference/metrics.md",
}


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def prose_of(page: Path) -> str:
    return re.sub(r"^( *)```.*?^\1```$", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)


def headings_of(page: Path) -> list[str]:
    return re.findall(r"^#+ (.*)", prose_of(page), re.MULTILINE)


@cache
def anchors_of(page: Path) -> set[str]:
    """Return the anchors that GitHub and the site derive from the headings."""
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings_of(page)}


@pytest.mark.parametrize(("term", "page"), LOOK_UPS.items())
def test_a_search_for_a_common_topic_finds_a_heading(term: str, page: str) -> None:
    assert [heading for heading in headings_of(ROOT / f"docs/{page}.md") if term.lower() in heading.lower()]


def resolves(link: str, page: Path) -> bool:
    name, _, anchor = link.partition("#")
    target = page.parent / name if name else page
    return target.exists() and (not anchor or anchor in anchors_of(target))


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_every_link_and_anchor_resolves(page: Path) -> None:
    broken = [link for link in re.findall(r"\]\((?!https?:)([^)\s]+)\)", prose_of(page)) if not resolves(link, page)]
    assert not broken


def links_in_product(name: str, text: str) -> dict[str, bool]:
    """Return the links to the manual in the file `name`, and whether each resolves."""
    page = ROOT / next((page for prefix, page in DRAWN_ON.items() if name.startswith(prefix)), "docs/reference/python.md")
    from_root = re.findall(r"docs/[\w/-]+\.md(?:#[\w-]+)?", text)
    relative = re.findall(r"\]\(([\w./-]+\.md(?:#[\w-]+)?|#[\w-]+)\)", text)
    return {link: resolves(link, ROOT / "README.md") for link in from_root} | {link: resolves(link, page) for link in relative}


@pytest.mark.slow
def test_pages_and_anchors_that_the_product_names_exist() -> None:
    """Errors, commands, alerts, the console and the chart send their users to these places."""
    files = (path for folder in ("wheelsched", "conf", "sdk/typescript/src") for path in (ROOT / folder).rglob("*") if path.is_file())
    texts = {name_of(path): path.read_text(encoding="utf-8") for path in files if path.suffix not in BUILT_SUFFIXES}
    links = {name: links_in_product(name, text) for name, text in texts.items()}
    assert "wheelsched/api/console/assets/pages/cluster.js" in links
    for pattern in ("wheelsched/cli/*.py", "wheelsched/core/problems.py", "*/alerts.yaml", "*/NOTES.txt", "*.tpl", "*/hooks/*.py"):
        assert any(links[name] for name in fnmatch.filter(links, pattern)), f"{pattern} has no link, so this test may be missing some"
    broken = [f"{name}: {link}" for name, found in links.items() for link, is_valid in found.items() if not is_valid]
    assert not broken


@pytest.mark.parametrize(
    ("name", "text", "is_valid"),
    [
        ("conf/a.tpl", "see docs/reference/http.md#blobs.", True),
        ("conf/a.tpl", "see docs/reference/http.md#nothing.", False),
        ("conf/a.txt", "see docs/http.md", False),
        ("wheelsched/core/schemas/a.py", "[a](#blobs)", True),
        ("wheelsched/core/problems.py", "[a](#blobs)", False),
        ("wheelsched/core/problems.py", "[a](../guides/jobs.md)", True),
        ("wheelsched/core/problems.py", "[a](guides/jobs.md)", False),
    ],
)
def test_a_link_from_the_product_is_resolved_from_where_it_is_shown(name: str, text: str, is_valid: bool) -> None:
    assert list(links_in_product(name, text).values()) == [is_valid]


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


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_modules_that_pages_run_exist(page: Path) -> None:
    for module in re.findall(r"python -m ((?:tests|benchmarks|wheelsched)[\w.]*)", page.read_text(encoding="utf-8")):
        path = ROOT / module.replace(".", "/")
        assert path.with_suffix(".py").exists() or path.is_dir(), module


@pytest.mark.parametrize("page", PAGES, ids=name_of)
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
        if path.suffix not in BUILT_SUFFIXES and "node_modules" not in path.parts and not any(map(path.match, WITH_OTHER_PAGES)):
            # A Markdown link is relative to the page that shows it, and is tested with that page.
            words = [word for word in path.read_text(encoding="utf-8").split() if ".md" in word and "://" not in word and "](" not in word]
            for name in re.findall(r"[\w./-]*\w\.md\b", " ".join(words)):
                assert any((folder / name).exists() for folder in (ROOT, ROOT / "docs", path.parent)), (
                    f"{path.relative_to(ROOT)} names {name}"
                )
