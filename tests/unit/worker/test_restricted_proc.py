"""A worker finds the programs that it has started under the mounts of systemd's `ProcSubset` and `ProtectProc`."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.linux]

# The shell stays as a process of root, which `hidepid` hides from the program once that has changed its user.
ENTER = 'mount -t proc -o "$0" proc /proc; "$@"; exit'
PROGRAM = """
import os, subprocess
from wheelsched.worker.host import system

os.setgroups([]); os.setgid(65534); os.setuid(65534)
shell = subprocess.Popen(["sh", "-c", "sleep 600 & echo $!; wait"], stdout=subprocess.PIPE)
sleeper = int(shell.stdout.readline())
assert system.children(shell.pid) == [sleeper]
tree = system.process_tree([shell.pid])
assert {process.pid for process in tree} == {shell.pid, sleeper}
assert all(map(system.is_running, tree)) and system.memory_mb() > 0
system.send_signal(tree, system.KILL_SIGNAL)
assert shell.stdout.read() == b""
"""


@pytest.mark.parametrize("option", ["subset=pid", "hidepid=1", "hidepid=2"])
def test_a_program_is_stopped_together_with_its_child(option):
    if os.geteuid():
        pytest.skip("needs root, to mount /proc and to change the user")
    enter = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-ec", ENTER, option]
    subprocess.run([*enter, sys.executable, "-c", PROGRAM], check=True)
