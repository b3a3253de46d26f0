"""Stands in for `systemctl` on a test machine. It applies a unit's user, directories, environment and type, but not its sandboxing."""

import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

RUNNING = Path("/run/units")


def read_unit(name):
    template, at, instance = name.partition("@")
    unit = defaultdict(list)
    for line in Path(f"/etc/systemd/system/{template}{at}.service").read_text().replace("%i", instance).splitlines():
        key, _, value = line.partition("=")
        unit[key].append(value)
    return unit


def start(name):
    unit = read_unit(name)
    (user,), (command,), (state,) = unit["User"], unit["ExecStart"], unit["StateDirectory"]
    Path("/var/lib", state).mkdir(exist_ok=True)
    shutil.chown(Path("/var/lib", state), user, user)
    from_files = [line for file in unit["EnvironmentFile"] for line in Path(file.removeprefix("-")).read_text().splitlines()]
    address = Path("/run/notify")
    address.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications:
        notifications.bind(str(address))
        address.chmod(0o666)
        environment = dict(line.split("=", 1) for line in (f"NOTIFY_SOCKET={address}", *unit["Environment"], *from_files))
        identity = {"user": user, "group": user, "extra_groups": [], "umask": int(unit["UMask"][0], 8)}
        process = subprocess.Popen(shlex.split(command), cwd=unit["WorkingDirectory"][0], env=environment, **identity)
        (RUNNING / name).write_text(str(process.pid))
        while unit["Type"] == ["notify"] and b"READY=1" not in notifications.recv(4096):
            pass


def stop(name):
    pid = int((RUNNING / name).read_text())
    os.kill(pid, signal.SIGTERM)
    while Path(f"/proc/{pid}").exists():
        time.sleep(0.05)
    (RUNNING / name).unlink()


match sys.argv[1:]:
    case ["start", name] | ["enable", "--now", name]:
        start(name)
    case ["stop", name]:
        stop(name)
    case ["try-restart", pattern]:
        for file in list(RUNNING.glob(pattern)):
            stop(file.name)
            start(file.name)
    case ["daemon-reload"]:
        pass  # each start reads its unit
    case ["enable", "systemd-time-wait-sync"]:
        pass  # it takes effect at the next boot
    case other:
        sys.exit(f"this stand-in for systemctl does not know {other}")
