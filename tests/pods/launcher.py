"""Runs a command beside a real Kubernetes cluster of one machine: `python -m tests.pods.launcher TOOLS COMMAND...`, as root.

The cluster runs in new namespaces, whose root is an unprivileged user outside them. So the kubelet cannot change the kernel's settings,
there is no route out, and every process and mount ends with the command. No cgroup is created, so CPU and memory limits are not enforced.

The command joins only the cluster's network namespace. It reaches Services and pods by their IP addresses, and nothing else.
It gets `KUBECONFIG`, and in `PODS_PID` a process that is in the cluster's user, mount and network namespaces.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

from tests.pods import machine

PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}


@contextmanager
def user_namespace():
    """Yield the id of a process in a new user namespace."""
    with subprocess.Popen(["unshare", "--user", "sh", "-c", "echo; read _"], **PIPES) as holder:
        holder.stdout.readline()
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{holder.pid}/{name}").write_text(f"0 {machine.FIRST_UID} 65536")
        yield holder.pid


def main(tools, *command):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with tempfile.TemporaryDirectory(dir=tools, prefix="state-") as state, user_namespace() as holder:
        os.chown(state, machine.FIRST_UID, machine.FIRST_UID)
        script = shutil.copyfile(machine.__file__, f"{state}/machine.py")  # the cluster's user may be unable to read the checkout
        path = f"{tools}/conda/bin:{tools}/debian/usr/bin:{tools}/debian/usr/sbin:/usr/sbin:/usr/bin"
        inside = {"PATH": path, "HOME": "/var/lib", "KUBECONFIG": "/var/lib/kubeconfig"}
        enter = f"nsenter --user -t {holder} unshare --mount --pid --net --uts --ipc --cgroup --kill-child --mount-proc /usr/bin/python3"
        # The cluster ends when its standard input closes, and so even if this process is killed.
        with subprocess.Popen([*enter.split(), script, tools, state], env=inside, cwd="/", start_new_session=True, **PIPES) as cluster:
            if not cluster.stdout.readline():
                return "the Kubernetes cluster did not start"
            environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
            environment |= {"PATH": f"{tools}/conda/bin:{os.environ['PATH']}", "PODS_PID": str(cluster.pid), "PODS_TOOLS": tools}
            environment |= {"KUBECONFIG": f"{state}/lib/kubeconfig", "KUBECACHEDIR": f"{state}/cache"}
            return subprocess.call(["nsenter", "--net", "-t", str(cluster.pid), *command], env=environment)


if __name__ == "__main__":
    sys.exit(main(os.path.abspath(sys.argv[1]), *sys.argv[2:]))
