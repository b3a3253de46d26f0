"""Reads the restart rules of the node's systemd unit."""

import re

from tests.harness.releases import ROOT


def is_restarted(exit_code: int) -> bool:
    """Return whether systemd would restart a node that exits with this code."""
    unit = dict(re.findall(r"^(\w+)=(.*)", (ROOT / "conf/systemd/wheelsched.service").read_text(), re.MULTILINE))
    assert unit["Restart"] == "on-failure"
    return exit_code != 0 and str(exit_code) not in unit["RestartPreventExitStatus"].split()
