"""`wheelsched doctor`: check whether this machine can run a node, and suggest fixes."""

from __future__ import annotations

import asyncio
import os
import platform
import shutil
import socket
import statistics
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Literal

import click

from wheelsched._native import missing_modules
from wheelsched.cli.shared.errors import FAILURE, OK
from wheelsched.cli.shared.options import json_option
from wheelsched.cli.shared.output import Output
from wheelsched.core import distributions
from wheelsched.core.disk_support import describe_missing_rocksdict, has_rocksdict
from wheelsched.core.platforms import IS_WINDOWS, REUSE_ADDRESS
from wheelsched.core.settings import Settings
from wheelsched.runtime.cache_sizes import describe_caches, find_shortage, load_fitted_settings, sizes_in_effect
from wheelsched.runtime.config import data_dir
from wheelsched.runtime.memory_limit import MIB, MemoryLimit, MemoryLimitReader
from wheelsched.runtime.system_calls import allow_open_files
from wheelsched.runtime.tls import NO_AUTHORITY_REMEDY, trusts_any_authority

_FSYNCS: Final = 30
# A create waits for one fsync and a claim for another. Above 10 ms, the 5 ms goal for precise jobs is out of reach. Above 100 ms, even the
# one-second guarantee suffers under load.
_FSYNC_GOOD_MS: Final = 10.0
_FSYNC_BAD_MS: Final = 100.0
_CLOCK_SOURCE: Final = Path("/sys/devices/system/clocksource/clocksource0/current_clocksource")
_FAST_CLOCKS: Final = ("tsc", "kvm-clock", "arch_sys_counter", "hyperv_clocksource_tsc_page")
_COLOURS: Final = {"good": "green", "warning": "yellow", "bad": "red"}
_FILES_BESIDE_CONNECTIONS: Final = 2_000  # RocksDB's tables and logs


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check. `bad` means that a node would not run or not keep its guarantees, and `warning` that it would be slower."""

    check: str
    verdict: Literal["good", "warning", "bad"]
    found: str
    advice: str = ""


@click.command()
@click.option("-c", "--config", "file", type=click.Path(path_type=Path, dir_okay=False), help="The configuration file (YAML).")
@click.option("--node", "node_id", metavar="ID", help="This node's id. Overrides node.id.")
@json_option
def doctor(output: Output, file: Path | None, node_id: str | None) -> int:
    """Check that this machine is ready to run a node.

    The checks cover Python, the compiled modules, disk, limits, clock, data directory, port and memory, and a new node's storage locations.

    \b
    Example:
      wheelsched doctor
      wheelsched doctor -c conf/cluster.yaml --node n2 --json
    """
    limit = MemoryLimitReader().read()
    settings = load_fitted_settings(file, limit.size_bytes, overrides={} if node_id is None else {"node.id": node_id})
    findings, memory = examine(settings), _check_memory(settings, limit)
    # In JSON, the memory has its own key, and is among the findings only if it needs attention.
    listed = findings if memory.verdict == "good" else [*findings, memory]
    output.result({"findings": [asdict(finding) for finding in listed], "memory": describe_caches(settings, limit)})
    for finding in (*findings, memory):
        mark = click.style(f"{finding.verdict:<9}", fg=_COLOURS[finding.verdict])
        output.say(f"{finding.check:<16}{finding.found}", mark=mark)
        if finding.advice:
            output.say(f"{'':25}-> {finding.advice}")
    return FAILURE if any(finding.verdict == "bad" for finding in findings) else OK


def examine(settings: Settings) -> list[Finding]:
    """Run every check, and return the findings in the order in which they should be fixed."""
    checks: tuple[Callable[[Settings], Finding], ...] = (
        _check_python,
        _check_native,
        _check_data_dir,
        _check_space,
        _check_fsync,
        _check_files,
        _check_clock,
        _check_port,
    )
    if settings.cluster.nodes and settings.cluster.tls.cert_file:
        checks += (_check_peer_certificate,)
    if settings.cluster.nodes:
        from wheelsched.cluster.transport.own_address import LOOPBACK_REMEDY, loopback_problem  # slow to import

        if problem := loopback_problem(settings):
            checks += (lambda _settings: Finding("peer address", "warning", problem, LOOPBACK_REMEDY),)
    if (settings.backups.url or settings.blobs.url) and settings.store.kind == "rocksdb" and not settings.node.join_only:
        checks += (_check_locations,)
    if not trusts_any_authority():
        checks += (lambda _settings: Finding("trusted CAs", "warning", "none found", NO_AUTHORITY_REMEDY),)
    if distributions.are_both_installed():
        checks += (lambda _settings: Finding("packages", "warning", distributions.PROBLEM, distributions.REMEDY),)
    return [check(settings) for check in checks]


def _check_peer_certificate(settings: Settings) -> Finding:
    """Check the certificate as the other nodes will: with a TLS handshake, here in memory, and then for the node's id."""
    from wheelsched.cluster.transport.setup import read_tls, verified_names  # slow to import, and the other commands do not need it

    node, advice = settings.node.id, f"set cluster.tls to a certificate with DNS:{settings.node.id}, signed by the cluster's CA"
    try:
        names = verified_names(read_tls(settings.cluster.tls))
    except (ValueError, OSError) as error:
        return Finding("peer TLS", "bad", str(error), advice)
    found = f"the certificate is for {', '.join(sorted(names)) or 'no name'}"
    return Finding("peer TLS", "good", found) if node in names else Finding("peer TLS", "bad", f"{found}, not for {node}", advice)


def _check_locations(settings: Settings) -> Finding:
    """Check `backups.url` and `blobs.url` as a node without data does before it begins a new cluster."""
    from wheelsched.services.blobs.storage_owner import obstacle_to_new_cluster  # slow to import
    from wheelsched.store.data_directory import DB_NAME

    if any(data_dir(settings).glob(f"{DB_NAME}*")):
        return Finding("storage", "good", "not checked, because a node that has data always starts")
    if not (obstacle := asyncio.run(obstacle_to_new_cluster(settings))):
        return Finding("storage", "good", "no other cluster uses these locations")
    if len(settings.cluster.nodes) > 1:
        return Finding("storage", "warning", obstacle, "ignore this if the node joins the running cluster that uses the location")
    return Finding("storage", "bad", obstacle)


def _check_python(settings: Settings) -> Finding:
    found = f"{platform.python_implementation()} {platform.python_version()}"
    if settings.store.kind == "rocksdb" and not has_rocksdict():
        return Finding("python", "bad", found, describe_missing_rocksdict())
    if sys.implementation.name != "cpython":
        return Finding("python", "warning", found, "tested with CPython only; install CPython 3.14")
    if is_python_unoptimised():
        advice = "a node needs less CPU time on an optimised build, such as your distribution's, conda-forge's or the container image's"
        return Finding("python", "warning", f"{found}, built without --enable-optimizations", advice)
    return Finding("python", "good", found)


def is_python_unoptimised() -> bool:
    """Return whether this interpreter is known to lack profile-guided optimisation, as pyenv's does by default."""
    options = sysconfig.get_config_var("CONFIG_ARGS")
    # Distributions optimise the interpreter that they install in /usr, but Debian and Ubuntu do not record that.
    return bool(options) and "--enable-optimizations" not in options and "'--prefix=/usr'" not in options


def _check_native(_settings: Settings) -> Finding:
    if not (missing := missing_modules()):
        return Finding("native", "good", "all compiled modules in use")
    if IS_WINDOWS:
        return Finding("native", "good", "Windows uses the Python fallback")
    if os.environ.get("WHEELSCHED_PURE") == "1":
        return Finding("native", "warning", "WHEELSCHED_PURE=1: using the slower Python fallback", "unset WHEELSCHED_PURE for full speed")
    found = f"not built: {', '.join(missing)}; using the slower Python fallback"
    advice = "install a C compiler and Python's headers (on Debian, gcc and python3-dev), then install wheelsched again"
    return Finding("native", "warning", found, advice)


def _check_data_dir(settings: Settings) -> Finding:
    folder = data_dir(settings).absolute()
    existing = _existing(folder)
    if not os.access(existing, os.W_OK | os.X_OK):
        return Finding("data directory", "bad", f"{existing} is not writable", "change its owner, or set node.data_dir (dev: --data-dir)")
    state = "exists" if folder == existing else "will be created"
    if _is_memory_disk(existing):
        return Finding(
            "data directory", "warning", f"{folder} ({state}) is on a memory file system", "set node.data_dir to a directory on a disk"
        )
    return Finding("data directory", "good", f"{folder} ({state})")


def _existing(folder: Path) -> Path:
    # `Path.exists` would raise if a parent directory is not accessible.
    while not os.path.exists(folder):
        folder = folder.parent
    return folder


def _is_memory_disk(folder: Path) -> bool:
    try:
        mounts = Path("/proc/mounts").read_text(encoding="utf-8").splitlines()
    except OSError:
        return False
    kinds = {fields[1]: fields[2] for fields in map(str.split, mounts) if len(fields) > 2}
    for parent in (folder, *folder.parents):
        if str(parent) in kinds:
            return kinds[str(parent)] in ("tmpfs", "ramfs")
    return False


def _check_space(settings: Settings) -> Finding:
    usage = shutil.disk_usage(_existing(data_dir(settings).absolute()))
    # Use the store's own thresholds: the configured limit, or a fraction of a disk that is too small for it.
    refuse = min(settings.store.free_bytes_min, usage.total // 10)
    stop = min(settings.store.free_bytes_stop, usage.total // 40)
    found = f"{usage.free / 2**30:.1f} GiB free of {usage.total / 2**30:.1f}"
    if usage.free < stop:
        return Finding("disk space", "bad", found, f"a node stops below {stop / 2**30:.2f} GiB; free some, or lower store.free_bytes_stop")
    if usage.free < refuse:
        return Finding(
            "disk space", "bad", found, f"new jobs are rejected below {refuse / 2**30:.2f} GiB; free some, or lower store.free_bytes_min"
        )
    return Finding("disk space", "good", found)


def _check_fsync(settings: Settings) -> Finding:
    folder = _existing(data_dir(settings).absolute())
    if not os.access(folder, os.W_OK):
        return Finding("disk fsync", "bad", f"not measured: {folder} is not writable", "see data directory")
    try:
        times_ms = measure_fsync_ms(folder)
    except OSError as error:  # for example a full disk, a quota or a file size limit
        advice = "a node could not write there either; free some space, or check `ulimit -f` and disk quotas"
        return Finding("disk fsync", "bad", f"not measured: {folder}: {error.strerror}", advice)
    middle, worst = statistics.median(times_ms), max(times_ms)
    found = f"median {middle:.2f} ms, worst {worst:.1f} ms of {len(times_ms)}"
    if middle > _FSYNC_BAD_MS:
        return Finding("disk fsync", "bad", found, "every write waits for an fsync; put the data on a local SSD")
    if middle > _FSYNC_GOOD_MS:
        return Finding("disk fsync", "warning", found, "slow fsyncs delay jobs; a local SSD takes 0.1 to 2 ms")
    return Finding("disk fsync", "good", found)


def measure_fsync_ms(folder: Path) -> list[float]:
    """Time a series of 4 KiB appends, each followed by an fsync. Return the durations in milliseconds."""
    times = []
    with tempfile.NamedTemporaryFile(dir=folder, prefix=".wheelsched-doctor-") as file:
        for _ in range(_FSYNCS):
            begun = time.perf_counter()
            file.write(b"\0" * 4096)
            file.flush()
            os.fdatasync(file.fileno()) if hasattr(os, "fdatasync") else os.fsync(file.fileno())
            times.append((time.perf_counter() - begun) * 1_000)
    return times


def _check_files(settings: Settings) -> Finding:
    allowed = allow_open_files()  # raise the limit first, as a node does
    wanted = settings.http.connections_max + _FILES_BESIDE_CONNECTIONS
    found = f"{allowed:,} open files"
    if allowed < _FILES_BESIDE_CONNECTIONS:
        return Finding("file limit", "bad", found, f"run `ulimit -n {wanted}` first, or LimitNOFILE={wanted} in the systemd unit")
    if allowed < wanted:
        return Finding("file limit", "warning", found, f"http.connections_max needs {wanted:,}: `ulimit -n {wanted}`, or lower it")
    return Finding("file limit", "good", found)


def _check_memory(settings: Settings, limit: MemoryLimit) -> Finding:
    sizes = sizes_in_effect(settings, limit.size_bytes)
    limit_mib, processes = limit.size_bytes // MIB, settings.cluster.processes
    found = f"{limit_mib:,} MiB ({limit.source})" if limit_mib else "limit unknown"
    if processes > 1:
        found += f" for {processes} processes"
    found += (
        f"; block cache {sizes.block_cache_mib} MiB, write buffers {sizes.write_buffer_mib} MiB, job cache {sizes.job_cache_mib} MiB, "
        f"log cache {sizes.log_cache_kib:,} KiB per group"
    )
    if remedy := find_shortage(settings, limit.size_bytes):
        return Finding("memory", "warning", found, remedy)
    return Finding("memory", "good", found)


def _check_clock(_settings: Settings) -> Finding:
    reads = 20_000
    begun = time.perf_counter_ns()
    for _ in range(reads):
        time.time_ns()
    each_ns = (time.perf_counter_ns() - begun) / reads
    try:
        source = _CLOCK_SOURCE.read_text(encoding="ascii").strip()
    except OSError:
        source = "unknown source"
    monotonic = "CLOCK_BOOTTIME" if hasattr(time, "CLOCK_BOOTTIME") else "CLOCK_MONOTONIC"
    found = f"{source}, {each_ns:.0f} ns per read, leases use {monotonic}"
    if each_ns > 1_000 and source not in _FAST_CLOCKS:
        return Finding("clock", "warning", found, "reading the clock is slow; prefer a host whose clock source is tsc or kvm-clock")
    return Finding("clock", "good", found)


def _check_port(settings: Settings) -> Finding:
    host, port = settings.http.host, settings.http.port
    if port == 0:
        return Finding("port", "good", "0: a free port will be chosen")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, REUSE_ADDRESS)
        try:
            probe.bind((host.strip("[]"), port))
        except OSError as error:
            advice = "stop the process that uses it, or set http.port (dev: --port); ignore this if the node is already running"
            return Finding("port", "warning", f"{host}:{port} is not available: {error.strerror}", advice)
    return Finding("port", "good", f"{host}:{port} is free")
