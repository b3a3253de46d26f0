"""Debian machines with a real systemd, which reach only each other. They need root, and the files that `make systemd-test` downloads."""

import os
import secrets
import subprocess
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.e2e.http_calls import wait_until
from tests.harness.hosts import open_hosts
from tests.harness.pages import ROOT

DEBIAN = ROOT / "build/systemd/debian"
PATIENCE_S = 600
_ENVIRONMENT = ("HOME=/root", "LANG=C.UTF-8", "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin")
# The kernel itself changes these.
# The kernel counts `hung_task_warnings` down when a process waits for a hung share.
_VOLATILE_SETTINGS = ("hung_task_warnings", "ns_last_pid", "perf_event_max_sample_rate", "stat_refresh")


class SystemdMachine:
    """One machine. `wrapper` runs a command on it as root, and `changes` has the files that it has written."""

    def __init__(self, name, hosts, folder, layers):
        self.name, self.address = name, hosts.addresses[name]
        self.changes = folder / name / "changes"
        self.cgroup = _own_cgroup() / f"wheelsched-machine-{secrets.token_hex(6)}"
        arguments = (Path(__file__).with_name("boot_machine.sh"), ":".join(map(str, layers)), folder / name, folder / "home", self.cgroup)
        self._boot_command = hosts.command(name, "bash", *map(str, arguments))
        self._power = None

    def boot(self):
        self._power = subprocess.Popen(self._boot_command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
        parent = int(self._power.stdout.readline())
        self._pid = wait_until(lambda: subprocess.getoutput(f"pgrep --parent {parent} --exact systemd"), timeout_s=60)
        wait_until(self.path("/run/dbus/system_bus_socket").exists, timeout_s=120)
        self.wrapper = ("nsenter", "--target", self._pid, "-m", "-n", "-p", "-u", "-i", "-r", "-w", "env", "-i", *_ENVIRONMENT)

    def cut_power(self):
        """Kill all the machine's processes at once. What they wrote is kept, even if it was not synced."""
        if self._power is not None:
            self._power.communicate(timeout=PATIENCE_S)
            self._power = None

    def path(self, path):
        """Return the path under which the test sees one of the running machine's files."""
        return Path(f"/proc/{self._pid}/root{path}")

    def run(self, script):
        """Run a shell script and return its output. Fail at its first error."""
        done = subprocess.run([*self.wrapper, "bash", "-ec", script], input="", capture_output=True, text=True, timeout=PATIENCE_S)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def show(self, unit, name):
        """Return a property of a unit, such as `ActiveState`."""
        return self.run(f"systemctl show --value -p {name} {unit}").strip()

    def journal(self, unit):
        return self.run(f"journalctl -o cat -u '{unit}'")


@contextmanager
def open_machines(folder, count, layers=()):
    """Boot the machines n1, n2 and so on, which share `folder/home` as /root. `layers` are the `changes` of earlier machines.

    Each knows the others as n2.example.org and so on, and itself as Debian's installer leaves it. The calling thread is on their network.
    At the end, check that they have left no trace in the kernel.
    """
    assert os.geteuid() == 0 and DEBIAN.exists(), "run `make systemd-test` as root"
    (folder / "home").mkdir(exist_ok=True)
    names, settings = [f"n{number}" for number in range(1, count + 1)], _kernel_settings()
    with open_hosts([*names, "test"]) as hosts, hosts.inside("test"), ExitStack() as stack:
        machines = [SystemdMachine(name, hosts, folder, (*layers, DEBIAN)) for name in names]
        for machine in machines:
            stack.callback(machine.cut_power)
            machine.boot()
            lines = [f"{'127.0.1.1' if each is machine else each.address} {each.name}.example.org {each.name}\n" for each in machines]
            machine.path("/etc/hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))
            assert all(route.startswith("to-") for route in machine.run("tail -n +2 /proc/net/route").splitlines())
        yield machines
    assert [machine.cgroup for machine in machines if machine.cgroup.exists()] == []
    assert str(folder) not in Path("/proc/self/mountinfo").read_text()
    assert _kernel_settings() == settings


def _own_cgroup():
    """Return this process's cgroup, so that its limits also apply to the machines."""
    mount = subprocess.check_output(["findmnt", "-nft", "cgroup2", "-o", "TARGET"], text=True).strip()
    return Path(mount + Path("/proc/self/cgroup").read_text().rpartition("0::")[2].strip())


def _kernel_settings():
    settings = {}
    for path in Path("/proc/sys").rglob("*"):
        with suppress(OSError):
            if path.stat().st_mode & 0o200 and path.name not in _VOLATILE_SETTINGS:
                settings[path] = path.read_bytes()
    return settings
