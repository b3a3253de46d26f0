"""`make test-previous` leaves out a release's test only if today's suite runs the same one."""

import pytest

from tests.previous.repeats import has_unchanged_helpers, unchanged_tests

FILES = {
    "tests/test_a.py": "from tests.helper import value\ndef test_a():\n    assert value() == 1\n",
    "tests/helper.py": "def value():\n    return 1\ndef other():\n    return 5\n",
}


@pytest.mark.parametrize(
    ("before", "after", "is_left_out"),
    [
        ("def test_a", "import pytest\n@pytest.mark.slow\ndef test_a", True),
        ("def test_a", "import pytest\npytestmark = pytest.mark.slow\ndef test_a", True),
        ("return 5", "return 6", True),
        ("def test_a", "import pytest\n@pytest.mark.soak\ndef test_a", False),
        ("test_a", "test_b", False),
        ("== 1", "== 2", False),
        ("return 1", "return 2", False),
    ],
)
def test_any_change_to_what_a_test_checks_makes_the_released_version_run(tmp_path, before, after, is_left_out):
    release, today = tmp_path / "release", tmp_path / "today"
    for name, text in FILES.items():
        for path, content in ((release / name, text), (today / name, text.replace(before, after))):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(content)
    is_unchanged = unchanged_tests(release, "tests/test_a.py", today) == ["test_a"]
    assert (is_unchanged and has_unchanged_helpers(release, "tests/test_a.py", "test_a", today)) == is_left_out
