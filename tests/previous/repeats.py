"""Finds the tests of a release that today's suite runs too, so that `make test-previous` need not repeat them."""

import ast
import functools
import re
from pathlib import Path

from tests.harness.releases import ROOT
from tests.previous.selection import Module, imports_of

# These marks say only which of CI's steps runs a test.
_STEP_MARK = re.compile(r"@pytest\.mark\.(slow|quick)\n *|pytest\.mark\.slow(, )?")
_module = functools.cache(Module)


@functools.cache
def _text(statement):
    text = _STEP_MARK.sub("", ast.unparse(statement))
    if text.startswith("pytestmark = "):
        return text.removeprefix("pytestmark = ").strip("[], ")
    return "" if text == "import pytest" else text


def _are_equal(old, new):
    return {"", *map(_text, old)} == {"", *map(_text, new)}


def unchanged_tests(release: Path, name: str, today: Path = ROOT):
    """Return the tests that are the same in both versions of a file, with everything in the file that they use."""
    old, new = _module(release / name), _module(today / name)
    return [test for test in old.tests if _are_equal(old.needed_by_test(test), new.needed_by_test(test))]


def has_unchanged_helpers(release: Path, name: str, test: str, today: Path = ROOT):
    """Return whether all that a test imports from other test code is unchanged too, and it reads none of the release's other files."""
    return _have_unchanged_helpers(release, today, _module(release / name).needed_by_test(test))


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
    old, new = (_module(tree / name).needed_by(member) for tree in (release, today))
    return _are_equal(old, new) and _have_unchanged_helpers(release, today, old)
