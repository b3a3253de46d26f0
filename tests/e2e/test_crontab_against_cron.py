"""Debian's cron and `wheelsched crontab` run the same lines, each in a mount namespace with a private /etc. This needs root."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from http_calls import wait_until

from tests.harness.command_workers import PYTHON_CLI, command_worker
from wheelsched.client import Client

CRON = shutil.which("cron")
pytestmark = [pytest.mark.linux, pytest.mark.skipif(not CRON or os.geteuid() != 0, reason="needs root and Debian's cron")]

# Each line starts with its user. PROBE becomes a program that records what it sees under the line's number.
LINES = r"""
root PROBE
ada PROBE plain arguments
ada	PROBE	tabs   and   spaces
ada PROBE 'single  quotes' "double $LOGNAME" \$escaped ''
ada PROBE # a comment for the shell
ada PROBE ~ ~/file /etc/pass* `echo old` $(echo new)
ada PROBE 100\% "$(date -u -d @0 +\%Y-\%m)"
ada PROBE%one line
ada PROBE input%first%second%
ada PROBE %%after an empty line
ada PROBE%50\% off, a \backslash and $HOME
ada PROBE%
ada PROBE 'a\b' a\ b
ada PROBE 'a\\b' 'c\\\\d' 'e\\\%f'
ada PROBE%a\\b\\%c
ada echo piped | PROBE
ada cd /usr && V_INLINE=1 PROBE > /dev/null 2>&1
ada false || PROBE background &
ada PROBE grüße 日本語%ünïcode
V_PLAIN=one
V_SPACED = two  words
V_QUOTED="  padded"
V_SINGLE='it is "so"'
V_EMPTY=""
V_LITERAL=$HOME/bin:~/x # no comment, 5%
MAILTO=""
PATH=/bin:/usr/bin:/nowhere
root PROBE $V_SPACED "$V_QUOTED" "$PATH"
V_PLAIN=changed=again
ada PROBE $V_PLAIN "$PATH"
SHELL=/bin/bash
ada PROBE {1..3} $0
HOME=/usr/share
root PROBE ~
ada PROBE ~
LOGNAME=someone
ada PROBE
"""
PROBE = """#!/bin/sh
record=$(dirname "$0")/seen/$1
{
  printf '[%s]\\n' "$@"; cat; echo '[end of input]'; pwd; id
  env | grep -E '^(V_.*|HOME|SHELL|LOGNAME|MAILTO)=' | sort
} > "$record.part" && mv "$record.part" "$record.done"
"""
# The machine's own crontabs, spool and pid file are hidden. The pid namespace ends every process with the test.
ENTER = 'mount --bind "$0/etc" /etc; mount -t tmpfs none /run; mount -t tmpfs none /var/spool; exec "$@"'


def crontab_text(folder, when):
    lines = LINES.strip().splitlines()
    return "".join(f"{when} " * ("PROBE" in line) + line.replace("PROBE", f"{folder}/probe {n}") + "\n" for n, line in enumerate(lines, 1))


@pytest.fixture
def folder():
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        files = {
            "probe": PROBE,
            "etc/passwd": "root:x:0:0::/usr/lib:/bin/bash\nada:x:4001:4001::/usr/bin:/bin/false\n",
            "etc/group": "root:x:0:\nada:x:4001:\ncrontab:x:4003:\nreports:x:4002:ada\n",
            "etc/pam.d/cron": "".join(f"{kind} required pam_permit.so\n" for kind in ("auth", "account", "session")),
            "etc/crontab": crontab_text(folder, "@reboot"),  # This spares the test the wait for a full minute.
            "ours": crontab_text(folder, "@yearly"),
        }
        for path, text in files.items():
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / path).write_text(text, encoding="utf-8")
            (folder / path).chmod(0o755 if path == "probe" else 0o644)
        shutil.copy("/etc/ld.so.cache", folder / "etc")
        (folder / "seen").mkdir()
        for path, mode in {".": 0o755, "etc": 0o755, "seen": 0o777}.items():
            (folder / path).chmod(mode)
        yield folder


def take_records(folder):
    wait_until(lambda: len(list(folder.glob("seen/*.done"))) == LINES.count("PROBE"), timeout_s=60)
    records = {}
    for path in list(folder.glob("seen/*.done")):
        records[int(path.stem)] = path.read_text(encoding="utf-8")
        path.unlink()
    return records


def test_commands_see_the_same_arguments_input_directory_user_and_variables(node, folder, tmp_path):
    enter = ["unshare", "--mount", "--pid", "--mount-proc", "--kill-child", "sh", "-ec", ENTER, folder]
    with subprocess.Popen([*enter, CRON, "-f", "-L", "0"], env={"PATH": os.environ["PATH"]}) as cron:
        try:
            expected = take_records(folder)
        finally:
            cron.kill()
    cli = [*enter, "setpriv", "--groups=0", *PYTHON_CLI]
    with command_worker(node.url, tmp_path / "log", "crontab", "cron", folder / "ours", "--system", cli=cli), Client(node.url) as client:
        wait_until(lambda: "crontab_stored" in (tmp_path / "log").read_text(), timeout_s=60)
        for schedule in client.schedules.list():
            client.schedules.run(schedule.name)
        assert take_records(folder) == expected
    assert len(expected) >= 20 and "4002(reports)" in expected[2]
