"""Finds the tests of a release that today's suite runs too, so that `make test-previous` need not repeat them.

`python -m tests.previous.repeats FILE NAME...` prints entries for `equivalents.py`.
"""

import ast
import functools
import hashlib
import re
import sys
from pathlib import Path

from tests.harness.releases import RELEASES, ROOT, release_tree
from tests.previous.equivalents import EQUIVALENTS
from tests.previous.selection import imports_of, read_module

# These marks say only when and where a test runs.
_SCHEDULING_MARK = re.compile(r"pytest\.mark\.(slow|quick|soak|alone|timeout|xdist_group)\b")


class _WithoutSchedulingMarks(ast.NodeTransformer):
    def visit(self, node):
        for field in ("decorator_list", "elts"):
            if hasattr(node, field):
                setattr(node, field, [each for each in getattr(node, field) if not _only_schedules(each)])
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "pytest.param":
            node.keywords = [each for each in node.keywords if not _only_schedules(each.value)]
            if not node.keywords:
                node = node.args[0] if len(node.args) == 1 else ast.Tuple(node.args)
        return self.generic_visit(node)


def _only_schedules(node):
    if isinstance(node, ast.List) and node.elts:
        return all(map(_only_schedules, node.elts))
    return isinstance(node, ast.Attribute | ast.Call) and bool(_SCHEDULING_MARK.match(ast.unparse(node)))


@functools.cache
def _text(statement):
    text = ast.unparse(statement)
    is_file_mark = text.startswith("pytestmark = ")
    if text == "import pytest" or (is_file_mark and _only_schedules(statement.value)):
        return ""
    if _SCHEDULING_MARK.search(text):
        text = ast.unparse(_WithoutSchedulingMarks().visit(ast.parse(text)))
    return text.removeprefix("pytestmark = ").strip("[]") if is_file_mark else text


def _are_equal(old, new):
    return {"", *map(_text, old)} == {"", *map(_text, new)}


def digest_of_change(release: Path, name: str, definition: str, today: Path = ROOT):
    """Return a digest of both versions of a definition, with everything in its file that it uses."""
    versions = [sorted({"", *map(_text, read_module(tree / name).needed_by(definition))}) for tree in (release, today)]
    return hashlib.sha256(repr(versions).encode()).hexdigest()[:8]


@functools.cache
def _equivalents(release, today, name):
    return {each for each, digest in EQUIVALENTS.get(name, {}).items() if digest == digest_of_change(release, name, each, today)}


def unchanged_tests(release: Path, name: str, today: Path = ROOT):
    """Return the tests that are the same in both versions of a file, with everything in the file that they use."""
    if (release / name).read_bytes() == (today / name).read_bytes():
        return read_module(release / name).tests
    old, new, equivalents = read_module(release / name), read_module(today / name), _equivalents(release, today, name)
    return [test for test in old.tests if _are_equal(old.needed_by_test(test, equivalents), new.needed_by_test(test, equivalents))]


def has_unchanged_helpers(release: Path, name: str, test: str, today: Path = ROOT):
    """Return whether all that a test imports from other test code is unchanged too, and it reads none of the release's other files."""
    return _have_unchanged_helpers(release, today, read_module(release / name).needed_by_test(test))


def _have_unchanged_helpers(release, today, statements):
    if any(re.search(r"\b(__file__|ROOT)\b", _text(statement)) for statement in statements):
        return False
    return all(_is_unchanged_import(release, today, dotted) for statement in statements for dotted in imports_of(statement))


@functools.cache
def _is_unchanged_import(release, today, dotted):
    if not dotted.startswith("tests.") or dotted.startswith("tests.harness."):  # The release's tests run on today's harness.
        return True
    module, _, member = dotted.rpartition(".")
    name = f"{module.replace('.', '/')}.py"
    if not (release / name).exists() or not (today / name).exists():
        return False
    old, new = (read_module(tree / name).needed_by(member, without=_equivalents(release, today, name)) for tree in (release, today))
    return _are_equal(old, new) and _have_unchanged_helpers(release, today, old)


if __name__ == "__main__":
    file, *definitions = sys.argv[1:]
    print(f"{file!r}:", {each: digest_of_change(release_tree(RELEASES[-1]), file, each) for each in definitions})
