"""`make test-previous` leaves out a release's test only if today's suite runs the same one."""

import pytest

from tests.previous.equivalents import EQUIVALENTS
from tests.previous.repeats import digest_of_change, has_unchanged_helpers, unchanged_tests

FILES = {
    "tests/test_a.py": "from tests.helper import value\nCASES = [(3, 4), 7]\ndef test_a():\n    assert value(CASES) == 1\n",
    "tests/helper.py": "def value(cases):\n    return 1\ndef other():\n    return 5\n",
}


def write_tree(folder, *changes):
    (folder / "tests").mkdir(parents=True)
    for name, text in FILES.items():
        for before, after in changes:
            text = text.replace(before, after)
        (folder / name).write_text(text)
    return folder


@pytest.mark.parametrize(
    ("before", "after", "is_left_out"),
    [
        ("def test_a", "import pytest\n@pytest.mark.slow\ndef test_a", True),
        ("def test_a", "import pytest\npytestmark = pytest.mark.slow\ndef test_a", True),
        ("return 5", "return 6", True),
        ("def test_a", "import pytest\n@pytest.mark.soak\n@pytest.mark.xdist_group('a')\ndef test_a", True),
        ("(3, 4), 7", "pytest.param(3, 4, marks=pytest.mark.soak), pytest.param(7, marks=[pytest.mark.slow])", True),
        ("7", "pytest.param(8, marks=pytest.mark.soak)", False),
        ("7", "pytest.param(7, marks=[pytest.mark.slow, pytest.mark.xfail])", False),
        ("def test_a", "pytestmark = [pytest.mark.slow, pytest.mark.skip]\ndef test_a", False),
        ("test_a", "test_b", False),
        ("== 1", "== 2", False),
        ("return 1", "return 2", False),
    ],
)
def test_any_change_to_what_a_test_checks_makes_the_released_version_run(tmp_path, before, after, is_left_out):
    release, today = write_tree(tmp_path / "release"), write_tree(tmp_path / "today", (before, after))
    is_unchanged = unchanged_tests(release, "tests/test_a.py", today) == ["test_a"]
    assert (is_unchanged and has_unchanged_helpers(release, "tests/test_a.py", "test_a", today)) == is_left_out


@pytest.mark.parametrize(("further", "expected"), [([], ["test_a"]), ([("8", "9")], []), ([("== 1", "== 2")], [])])
def test_an_equivalent_excuses_only_the_change_that_was_reviewed(tmp_path, monkeypatch, further, expected):
    release, reviewed = write_tree(tmp_path / "release"), write_tree(tmp_path / "reviewed", ("7", "8"))
    monkeypatch.setitem(EQUIVALENTS, "tests/test_a.py", {"CASES": digest_of_change(release, "tests/test_a.py", "CASES", reviewed)})
    assert unchanged_tests(release, "tests/test_a.py", write_tree(tmp_path / "today", ("7", "8"), *further)) == expected
