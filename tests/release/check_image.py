"""`make image-test` builds and runs the image without a container engine or a registry. It needs root, Buildah, debootstrap and micromamba.

The base is Debian with conda-forge's build of the Containerfile's Python version. A container is a read-only chroot in a mount namespace,
which runs as the image's user.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import ssl
import subprocess
import sysconfig
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.harness.links import free_ports
from tests.harness.pages import ROOT
from wheelsched.client import Client
from wheelsched.core.tokens import new_token

pytestmark = pytest.mark.timeout(120, func_only=True)

CONTAINERFILE = ROOT / "conf/container/Containerfile"
(PYTHON_VERSION,) = re.findall(r"ARG BASE=.*python:([\d.]+)", CONTAINERFILE.read_text())
TOKEN = new_token()
# As in Debian's own slim images.
SLIM = """
rm -rf /var/cache/apt/archives/*.deb /usr/share/doc/* /usr/share/locale/*
echo 'Acquire::Languages "none";' >/etc/apt/apt.conf.d/no-languages
"""
ENTER = """
root=$1 volumes=$2 user=$3; shift 3
mount --bind "$root" "$root"
mount -o remount,bind,ro "$root"
mount --bind "$volumes/data" "$root/var/lib/wheelsched"
mount --bind "$volumes/run" "$root/run"
mount --rbind /dev "$root/dev"
mount -t proc proc "$root/proc"
mount -t tmpfs tmpfs "$root/tmp"
exec chroot --userspec="$user" "$root" "$@"
"""


class Image(NamedTuple):
    root: str
    config: dict[str, Any]


@pytest.fixture(scope="module")
def image() -> Iterator[Image]:
    if os.geteuid() or not all(map(shutil.which, ("buildah", "debootstrap", "micromamba"))):
        pytest.fail("run this as root, with buildah, debootstrap and micromamba installed", pytrace=False)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        # In memory, a few GB: dpkg syncs every file, and vfs copies the whole tree for each layer and container.
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=6g,mode=700", "tmpfs", folder], check=True)
        stack.callback(subprocess.run, ["umount", "--lazy", folder])

        def buildah(*arguments: str | Path) -> str:
            storage = ("--storage-driver=vfs", f"--root={folder}/images", f"--runroot={folder}/run")
            return subprocess.check_output(["buildah", *storage, *arguments], text=True).strip()

        base = buildah("from", "scratch")
        files = buildah("mount", base)
        subprocess.run(["debootstrap", "--variant=minbase", "--include=ca-certificates", "bookworm", files], check=True)
        shutil.rmtree(prefix := f"{files}/usr/local")
        python = ("--relocate-prefix=/usr/local", "-c", "conda-forge", f"python={PYTHON_VERSION}")
        subprocess.run(["micromamba", "create", "-q", "-y", "--always-copy", "-p", prefix, *python], check=True)
        subprocess.run(["chroot", files, "sh", "-ec", SLIM], check=True)
        # Whom this machine believes, in case a proxy stands before the package index.
        shutil.copy(ssl.get_default_verify_paths().cafile, f"{files}/etc/ssl/host.pem")
        buildah("config", "--env=PIP_CERT=/etc/ssl/host.pem", base)
        buildah("commit", "--rm", base, "base")
        # Optimising takes most of a build's time, and `make dist` tries that.
        arguments = ("--build-arg=BASE=localhost/base", "--build-arg=CFLAGS=-O0 -g0")
        buildah("bud", "--isolation=chroot", *arguments, "-f", CONTAINERFILE, "-t", "wheelsched", ROOT)
        print(buildah("images"))
        config = json.loads(buildah("inspect", "--type=image", "wheelsched"))["OCIv1"]["config"]
        yield Image(buildah("mount", buildah("from", "wheelsched")), config)


@contextmanager
def container(image: Image, volumes: Path, **settings: object) -> Iterator[subprocess.Popen[str]]:
    """The image's own command; SIGTERM has to end it in good order."""
    (volumes / "run/secrets").mkdir(parents=True)
    (volumes / "run/secrets/admin-token").write_text(TOKEN)
    (volumes / "data").mkdir()
    os.chown(volumes / "data", 10001, 10001)
    environment = dict(entry.split("=", 1) for entry in image.config["Env"])
    environment |= {f"WHEELSCHED_{name.upper()}": str(value) for name, value in {"http__behind_proxy": True, **settings}.items()}
    enter = ["unshare", "-m", "sh", "-ec", ENTER, "sh", image.root, volumes, image.config["User"]]
    command = [*enter, *image.config["Entrypoint"], *image.config["Cmd"], "--json"]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
            process.terminate()
            assert process.wait(30) == 0
        finally:
            process.kill()


def client_of(process: subprocess.Popen[str]) -> Client:
    assert process.stdout is not None
    return Client(json.loads(process.stdout.readline())["url"].replace("0.0.0.0", "127.0.0.1"), token=TOKEN)


def run_a_job(producer: Client, worker: Client) -> None:
    job = producer.jobs.create("mail")
    (claimed,) = worker.claim("mail", wait_s=30)
    worker.complete(claimed.lease_token, "succeeded")
    assert producer.jobs.get(job.job_id).status == "SUCCEEDED"


def test_hadolint_has_no_complaint() -> None:
    subprocess.run([shutil.which("hadolint") or f"{sysconfig.get_path('scripts')}/hadolint", CONTAINERFILE], check=True)


def test_a_node_works_read_only_and_without_capabilities(image: Image, tmp_path: Path) -> None:
    assert not os.path.lexists(f"{image.root}/usr/bin/gcc")
    assert os.path.isdir(f"{image.root}/opt/wheelsched/lib/python{PYTHON_VERSION}")
    with container(image, tmp_path, http__port=0) as node, client_of(node) as client:
        assert json.loads(client.request("GET", "/readyz"))["ready"]
        run_a_job(client, client)
        status = Path(f"/proc/{node.pid}/status").read_text()
        assert "Uid:\t10001" in status and "CapPrm:\t0000000000000000" in status
        assert os.statvfs(f"/proc/{node.pid}/root").f_flag & os.ST_RDONLY


def test_three_nodes_with_tokens_find_each_other(image: Image, tmp_path: Path) -> None:
    names, ports = ("n1", "n2", "n3"), iter(free_ports(6))
    addresses = [{"id": name, "http": f"127.0.0.1:{next(ports)}", "peer": f"127.0.0.1:{next(ports)}"} for name in names]
    with ExitStack() as stack:
        nodes = [stack.enter_context(container(image, tmp_path / name, node__id=name, cluster__nodes=addresses)) for name in names]
        first, _, third = [stack.enter_context(client_of(node)) for node in nodes]
        run_a_job(first, third)
