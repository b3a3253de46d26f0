"""Debian's cron and `wheelsched crontab` run the same lines, each in a mount namespace with a private /etc. This needs root."""

import os
import shutil
import subprocess
import tempfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from http_calls import wait_until

from tests.harness.command_workers import PYTHON_CLI, command_worker
from wheelsched.client import Client
from wheelsched.commands.crontab_file import CrontabFile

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
TZ=Asia/Tokyo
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
BAD_LINES = ("export V_DIR=/srv", 'V_DIR="/srv', 'V_DIR="/srv" # a comment', "61 * * * * root true", "* * * * * no-such-user true")
PROBE = """#!/bin/sh
record=$(dirname "$0")/seen/$1
{
  printf '[%s]\\n' "$@"; cat; echo '[end of input]'; pwd; id
  env | grep -E '^(V_.*|TZ|HOME|SHELL|LOGNAME|MAILTO)=' | sort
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


@pytest.mark.parametrize("when", ["@reboot", pytest.param("hours", marks=pytest.mark.soak)])
def test_a_bad_line_stops_the_file_and_tz_moves_no_line(node, folder, tmp_path, when):
    """Both run in UTC, and each timed line covers two hours. The soak case waits for cron's next minute."""
    now = datetime.now(UTC)
    here, tokyo = (f"* {(now + timedelta(hours=ahead)).hour},{(now + timedelta(hours=ahead + 1)).hour} * * *" for ahead in (0, 9))
    good = f"TZ=Asia/Tokyo\nV_DIR=/srv\n{here} root {folder}/probe 1 $V_DIR 5\\%%input\n{tokyo} root {folder}/probe 2\n"
    bad = [f"{line}\n{here} root {folder}/probe {number}\n" for number, line in enumerate(BAD_LINES, 3)]
    (folder / "etc/cron.d").mkdir(mode=0o755)
    for path, text in {"crontab": good, **{f"cron.d/bad{number}": text for number, text in enumerate(bad)}}.items():
        (folder / "etc" / path).write_text(text if when == "hours" else text.replace(here, when).replace(tokyo, "#"))
        (folder / "etc" / path).chmod(0o644)
    enter = ["unshare", "--mount", "--pid", "--mount-proc", "--kill-child", "sh", "-ec", ENTER, folder]
    with subprocess.Popen([*enter, CRON, "-f", "-L", "0"], env={"PATH": os.environ["PATH"], "TZ": "UTC"}) as cron:
        try:
            wait_until((folder / "seen/1.done").exists, timeout_s=150)
        finally:
            cron.kill()
    assert [path.name for path in folder.glob("seen/*")] == ["1.done"]
    expected = (folder / "seen/1.done").read_text()
    (folder / "seen/1.done").unlink()

    file = CrontabFile(path=folder / "ours", queue="cron", zone="UTC", system=True)
    assert all(file.parse(text).is_unusable for text in bad)
    assert [(each.cron, each.time_zone) for each in file.parse(good).schedules] == [(here, "UTC"), (tokyo, "UTC")]
    if when == "hours":
        file.path.write_text(good)
        cli = [*enter, "setpriv", "--groups=0", *PYTHON_CLI]
        with command_worker(node.url, tmp_path / "log", "crontab", "cron", file.path, "--system", "--zone", "UTC", cli=cli):
            wait_until((folder / "seen/1.done").exists, timeout_s=150)
        assert {path.name: path.read_text() for path in folder.glob("seen/*.done")} == {"1.done": expected}
