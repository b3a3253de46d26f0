"""Run a release's tests on today's code: python -m tests.previous [--release COMMIT] [--all] [PYTEST OPTIONS]"""

import argparse
import gc
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.harness.pages import blocks_of
from tests.harness.releases import RELEASES, ROOT, release_tree
from tests.previous.selection import Module, Selection, read_module

TEST_FOLDERS = ("tests/e2e", "tests/integration", *(f"tests/unit/{name}" for name in ("cli", "client", "webhooks", "worker")), "examples")
# These run the release's manual or its examples, which may differ from today's although the tests do not.
# The first key that begins a test's name applies.
FILES_OF_TESTS = {
    "tests/e2e/test_pages.py::test_a_broken_block": (),
    "tests/e2e/test_pages.py": ("README.md", "docs"),
    "tests/e2e/test_examples.py::test_the_django": ("docs/examples/django_shop", "tests/e2e/programs/django_checks.py"),
    "tests/e2e/test_examples.py": ("docs",),
    "examples/": ("examples",),
}
# These test the repository's tools and deployment files, which belong to one release.
REPOSITORY_TESTS = ("tests/integration/benchmarks/", "tests/e2e/test_chart", "tests/e2e/test_earlier_programs.py")
GENERATED = shutil.ignore_patterns("__pycache__", "node_modules", "build", "dist")


def assemble(release: Path, tree: Path) -> None:
    """Fill `tree` with the release's tests, manual, examples and configuration files, and with today's product and harness."""
    shutil.copytree(release, tree, ignore=GENERATED)
    for product in ("wheelsched", "sdk/typescript"):
        shutil.rmtree(tree / product)
    shutil.copytree(ROOT / "sdk/typescript", tree / "sdk/typescript", ignore=GENERATED)
    shutil.rmtree(tree / "sdk/typescript/test")
    shutil.copytree(release / "sdk/typescript/test", tree / "sdk/typescript/test")
    for shared in ("wheelsched", "sdk/typescript/node_modules"):
        (tree / shared).symlink_to(ROOT / shared)

    selection = Selection(release)
    for path in (ROOT / "tests").rglob("*.py"):
        relative = path.relative_to(ROOT)
        if path.name.startswith("test_") or "programs" in relative.parts:
            continue
        is_harness = relative.parts[1] in ("harness", "previous") or not (release / relative).exists()
        if is_harness or not selection.are_public(read_module(release / relative).statements):
            (tree / relative).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, tree / relative)


def runs_changed_files(commit: str, test: str) -> bool:
    paths = next((paths for prefix, paths in FILES_OF_TESTS.items() if test.startswith(prefix)), ())
    return bool(paths) and subprocess.run(["git", "diff", "--quiet", commit, "--", *paths], cwd=ROOT, check=False).returncode != 0


def select_tests(release: Path, tree: Path) -> dict[str, list[str]]:
    """Remove the tests of internal code from `tree`, and return the other tests by file."""
    selection, found = Selection(release), {}
    for path in sorted(path for folder in TEST_FOLDERS for path in (release / folder).rglob("test_*.py")):
        name = str(path.relative_to(release))
        (tree / name).write_text(selection.public_source(path))
        if not name.startswith(REPOSITORY_TESTS) and (tests := Module(tree / name).tests):
            found[name] = tests
    return found


def unchanged_tests(commit: str, release: Path, tests: dict[str, list[str]]) -> list[str]:
    """Return the tests that today's suite runs too: their file has the same bytes, and so do the pages or examples that they run."""
    names = [name for name in tests if (ROOT / name).exists() and (ROOT / name).read_bytes() == (release / name).read_bytes()]
    return [f"{name}::{test}" for name in names for test in tests[name] if not runs_changed_files(commit, f"{name}::{test}")]


def unchanged_pages(release: Path) -> list[str]:
    """Return the tests of the release's pages whose examples today's manual has, and runs, in the same order."""

    def examples(tree: Path, name: str) -> list[tuple[str, ...]]:
        return [block[1:] for page in sorted(tree.glob(f"docs/**/{name}.md")) for block in blocks_of(page)]

    names = [page.stem for page in release.glob("docs/**/*.md") if examples(release, page.stem) == examples(ROOT, page.stem)]
    return [f"tests/e2e/test_pages.py::test_every_block_works_where_it_stands[{name}]" for name in names]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--release", default=RELEASES[-1], help="The release's commit.")
    parser.add_argument("--all", action="store_true", help="Also run the files that today's suite still has unchanged.")
    options, pytest_options = parser.parse_known_args()
    gc.disable()  # The syntax trees are needed to the end, and the collector would examine them again and again.
    release = release_tree(options.release)
    with tempfile.TemporaryDirectory(prefix="previous-") as folder:
        tree = Path(folder) / "tree"
        assemble(release, tree)
        for private in (folder, tree):
            os.chmod(private, 0o755)  # Some tests run a server as another user.
        tests = select_tests(release, tree)
        unchanged = [] if options.all else unchanged_tests(options.release, release, tests) + unchanged_pages(release)
        # The plugin would leave these out, so a file that has no others need not be collected.
        files = [name for name in tests if any(f"{name}::{test}" not in unchanged for test in tests[name])]
        plan = {"release": options.release, "source": str(release), "unchanged": unchanged}
        (tree / "previous.json").write_text(json.dumps(plan))
        command = [sys.executable, "-m", "pytest", "-p", "tests.previous.plugin", *pytest_options, "tests/previous/checks.py", *files]
        return subprocess.run(command, cwd=tree, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
