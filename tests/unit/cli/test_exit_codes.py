import re

from click.testing import CliRunner

from wheelsched.cli.main import cli
from wheelsched.cli.shared import errors


def test_the_help_lists_every_exit_code():
    listed = CliRunner().invoke(cli, ["--help"]).output.partition("Exit codes:")[2]
    assert re.findall(r"\d+", listed) == re.findall(r"^\| (\d+) ", errors.__doc__, re.MULTILINE)
