"""A filter that takes one value rejects a second, instead of silently dropping the first."""

import click
import pytest

from wheelsched.cli.jobs.bulk import filter_of, filter_options


def parse(*arguments):
    command = click.command()(filter_options(lambda **options: filter_of(**options)))
    return command.main(arguments, standalone_mode=False)


@pytest.mark.parametrize("flag", ["--error-group", "--error", "--payload", "--parent", "--job-key", "--schedule", "--task", "--queue"])
def test_two_values_of_a_filter_are_rejected(flag):
    assert parse(flag, "a", flag, "a") == parse(flag, "a") != parse()
    with pytest.raises(click.BadParameter, match="run the command once for each"):
        parse(flag, "a", flag, "b")


def test_an_empty_value_still_narrows_the_selection():
    assert parse("--queue", "") == {"queue": ""}
