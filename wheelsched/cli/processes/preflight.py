"""What must be true of a machine before its node processes start. A failure here gives one clear error instead of one per process."""

from __future__ import annotations

import asyncio
import errno
import os
import secrets
import sys
from pathlib import Path

from wheelsched.cli.shared.errors import USAGE, CommandFailed
from wheelsched.core.node_process_layout import PROCESSES_NAME, own_http_port, process_name
from wheelsched.core.settings import Settings, peer_listener, split_address
from wheelsched.runtime.config import data_dir
from wheelsched.runtime.per_process_settings import generated_secret_file, process_settings
from wheelsched.store.data_directory import DB_NAME


def check_no_data_left_out(machine: Settings) -> None:
    """Raise `CommandFailed` if `cluster.processes` was lowered while the data directory still has data of the processes that it drops."""
    count = machine.cluster.processes
    try:
        found = [path.parent for path in (data_dir(machine) / PROCESSES_NAME).glob(f"*/{DB_NAME}")]
    except OSError:
        return  # the node reports an unusable directory itself
    numbers = sorted(int(path.name) for path in found if path.name.isdecimal() and int(path.name) > count)
    if numbers and machine.store.kind == "rocksdb":
        names = ", ".join(process_name(machine.node.id, number) for number in numbers)
        raise CommandFailed(
            f"cluster.processes is {count}, but {data_dir(machine) / PROCESSES_NAME} also has the data of {names}; set it back to "
            f"{numbers[-1]}. To use fewer processes, first remove each with `wheelsched cluster remove NAME --watch` and delete its "
            "directory",
            exit_code=USAGE,
        )


async def prepare_machine(machine: Settings) -> None:
    """Check the platform and the ports, and create the peer secret if one is needed. Raise `CommandFailed` if that fails."""
    if not _has_port_sharing():
        raise CommandFailed(
            f"cluster.processes {machine.cluster.processes} needs Linux, because other systems do not spread a port's connections over "
            "several processes (SO_REUSEPORT); set it to 1",
            exit_code=USAGE,
        )
    # The processes' own attempt would not reveal another program that shares the port too, and would then get some of the connections.
    await _check_free(machine.http.host, machine.http.port, "the shared HTTP port", "http.port")
    for number, process in enumerate(process_settings(machine), start=1):
        name = process.node.id
        await _check_free(machine.http.host, own_http_port(machine.http.port, number), f"the own HTTP port of {name}", "http.port")
        setting = "peer address in cluster.nodes" if machine.cluster.nodes and not machine.node.peer_listen else "node.peer_listen"
        await _check_free(*split_address(peer_listener(process)), f"the peer port of {name}", setting)
    if (file := generated_secret_file(machine)) is not None:
        try:
            _create_secret(file)
        except OSError as error:
            raise CommandFailed(f"cannot create {file}: {error.strerror}; this user must be able to write to node.data_dir") from error


def _has_port_sharing() -> bool:
    return sys.platform == "linux"


async def _check_free(host: str, port: int, purpose: str, setting: str) -> None:
    try:
        server = await asyncio.get_running_loop().create_server(asyncio.Protocol, host, port, start_serving=False)
    except OSError as error:
        problem = "is in use" if error.errno == errno.EADDRINUSE else f"cannot be used ({error.strerror or error})"
        raise CommandFailed(f"{host}:{port}, {purpose}, {problem}; choose another {setting}") from error
    server.close()


def _create_secret(file: Path) -> None:
    """Write a random secret that only this user can read. It need not survive a crash, because all processes then start again."""
    file.parent.mkdir(parents=True, exist_ok=True)
    with open(os.open(file, os.O_WRONLY | os.O_CREAT, 0o600), "w", encoding="ascii") as stream:
        if not os.fstat(stream.fileno()).st_size:
            stream.write(secrets.token_hex(32))
