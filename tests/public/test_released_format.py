"""Once `make release-record` has recorded a release, its format is closed, and the changelog gives its date."""

import re

import pytest

from tests.formats.declarations import FILE_NAME, declarations, gated_features
from tests.formats.fixtures import FOLDER, RECORDED
from tests.harness.releases import FORMAT_OF_RELEASE, RELEASES, ROOT
from wheelsched import __version__
from wheelsched.model import rows
from wheelsched.model.formats import NEWEST_FORMAT


def check_unchanged(released, recorded):
    """Until the next format is open, nothing may change. After that, nothing new may claim to belong to a released one."""
    if released == NEWEST_FORMAT:
        changes = set(declarations()) ^ set(recorded)
        remedy = f'Open format {released + 1} as "Opening a format" in docs/contributing/formats.md describes, and use'
    else:
        changes = {line for line, since in gated_features().items() if since <= released} - set(recorded)
        remedy = "Use"
    assert not changes, "\n".join([f"Format {released} is released. {remedy} since={released + 1} for these changes:", *sorted(changes)])


def test_a_released_format_does_not_change():
    check_unchanged(RECORDED[-1], (FOLDER / str(RECORDED[-1]) / FILE_NAME).read_text(encoding="utf-8").splitlines())


def test_a_field_that_is_appended_after_the_release_is_noticed(monkeypatch):
    check_unchanged(NEWEST_FORMAT, recorded := declarations())

    class QueueSettings(rows.QueueSettings):
        __module__ = rows.__name__
        appended_later: int = -1

    monkeypatch.setattr(rows, "QueueSettings", QueueSettings)
    with pytest.raises(AssertionError, match=rf"(?s)Open format {NEWEST_FORMAT + 1}.*appended_later"):
        check_unchanged(NEWEST_FORMAT, recorded)


def test_a_new_command_that_names_a_released_format_is_noticed():
    with pytest.raises(AssertionError, match=r"(?s)Use since=8.*since=1: command"):
        check_unchanged(7, [line for line in declarations() if not line.startswith("since=1: command")])


def test_a_version_has_a_date_exactly_if_it_is_recorded():
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    is_dated = re.search(rf"^## {re.escape(__version__)}, \d{{4}}-\d\d-\d\d$", changelog, re.MULTILINE) is not None
    is_recorded = (ROOT / f"tests/public/{__version__}.json").exists() and NEWEST_FORMAT in RECORDED
    assert is_dated == is_recorded == ("not released yet" not in changelog), "Finish the steps in docs/contributing/releasing.md."


def test_the_format_rises_only_if_the_changelog_no_longer_promises_to_keep_it():
    """A new format takes away the rollback, so opening a version must not raise it in passing."""
    section = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1]
    expected = FORMAT_OF_RELEASE[RELEASES[-1]] + (0 if "keeps the data format" in section else 1)
    assert expected == NEWEST_FORMAT, 'See "Opening a format" in docs/contributing/formats.md.'
