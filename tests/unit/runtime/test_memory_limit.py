"""The memory that a node may use, what it does use, and the caches that follow from the limit."""

import json
import mmap
import os
import platform
import subprocess
import sys
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from tests.harness.memory_limits import limit_memory, write_files
from wheelsched.cli.config import check
from wheelsched.cli.doctor import doctor
from wheelsched.core.settings import ClusterSettings, Settings
from wheelsched.engine.job_cache import BYTES_MAX
from wheelsched.raft import RaftConfig
from wheelsched.runtime.cache_sizes import FULL_SIZES, fit_caches, load_fitted_settings
from wheelsched.runtime.config_effects import ineffective_settings
from wheelsched.runtime.memory_limit import MIB, MemoryLimitReader
from wheelsched.runtime.memory_use import MemoryUse, ProcessTree, process_bytes
from wheelsched.runtime.per_process_settings import process_settings

MACHINE = {"proc/meminfo": "MemTotal:        4194304 kB\nMemFree:          100000 kB"}
V2_MOUNT = "30 20 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw,nsdelegate"
V2 = {"proc/self/cgroup": "0::/system.slice/node.service", "proc/self/mountinfo": V2_MOUNT}
V2_OWN, V2_PARENT = "sys/fs/cgroup/system.slice/node.service", "sys/fs/cgroup/system.slice"
V1_MOUNTS = """31 20 0:27 {0} /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu
32 20 0:28 {0} /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory
33 20 0:29 {0} /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw"""
V1 = {"proc/self/cgroup": "5:cpu:/other\n4:memory:/docker/abc\n0::/", "proc/self/mountinfo": V1_MOUNTS.format("/")}
V1_CONTAINER = V1 | {"proc/self/mountinfo": V1_MOUNTS.format("/docker/abc")}
V1_TOP, V1_UNLIMITED = "sys/fs/cgroup/memory", 9223372036854771712

LIMITS = {
    "no cgroup": ({}, 4_096, "machine"),
    "v2, own": (V2 | {f"{V2_OWN}/memory.max": 384 * MIB, f"{V2_PARENT}/memory.max": 512 * MIB}, 384, "cgroup"),
    "v2, a parent's": (V2 | {f"{V2_OWN}/memory.max": "max", f"{V2_PARENT}/memory.max": 512 * MIB}, 512, "cgroup"),
    "v2, throttled": (V2 | {f"{V2_OWN}/memory.max": 512 * MIB, f"{V2_OWN}/memory.high": 400 * MIB}, 400, "cgroup"),
    "v2, unlimited": (V2 | {f"{V2_OWN}/memory.max": "max"}, 4_096, "machine"),
    "v2, above the machine's": (V2 | {f"{V2_OWN}/memory.max": 8_192 * MIB}, 4_096, "machine"),
    "v2, outside the namespace": (V2 | {"proc/self/cgroup": "0::/../other", "sys/fs/cgroup/memory.max": MIB}, 4_096, "machine"),
    "v1, own": (V1 | {f"{V1_TOP}/docker/abc/memory.limit_in_bytes": 384 * MIB}, 384, "cgroup"),
    "v1, a parent's": (V1 | {f"{V1_TOP}/docker/memory.limit_in_bytes": 512 * MIB}, 512, "cgroup"),
    "v1, unlimited": (V1 | {f"{V1_TOP}/docker/abc/memory.limit_in_bytes": V1_UNLIMITED}, 4_096, "machine"),
    "v1, in a container": (V1_CONTAINER | {f"{V1_TOP}/memory.limit_in_bytes": 384 * MIB}, 384, "cgroup"),
    "v1, a hidden parent's": (
        V1_CONTAINER
        | {f"{V1_TOP}/memory.limit_in_bytes": V1_UNLIMITED, f"{V1_TOP}/memory.stat": f"cache 7\nhierarchical_memory_limit {512 * MIB}"},
        512,
        "cgroup",
    ),
    "malformed": (V2 | {"proc/self/mountinfo": f"odd\n{V2_MOUNT}", f"{V2_OWN}/memory.max": ""}, 4_096, "machine"),
    "unreadable": (V1 | {"proc/meminfo": "", f"{V1_TOP}/memory.limit_in_bytes": V1_UNLIMITED}, 0, "unknown"),
}


@pytest.mark.parametrize(("files", "limit_mib", "source"), LIMITS.values(), ids=LIMITS)
def test_the_limit_is_the_lowest_of_the_cgroups_and_the_machine(tmp_path, files, limit_mib, source):
    write_files(tmp_path, MACHINE | files)
    assert MemoryLimitReader(tmp_path).read() == (limit_mib * MIB, source)


def test_a_system_without_these_files_has_no_limit_and_no_use(tmp_path):
    assert MemoryLimitReader(tmp_path).read().size_bytes == 0
    assert not MemoryUse(10**12, 0).is_high


def test_the_full_sizes_are_those_of_the_caches():
    assert (128, 128, BYTES_MAX // MIB, RaftConfig().cache_bytes // 1_024) == FULL_SIZES


@pytest.mark.parametrize(
    ("limit_mib", "cluster", "expected"),
    [
        (0, {}, FULL_SIZES),
        (1_024, {}, FULL_SIZES),
        (1_024, {"group_count": 128}, FULL_SIZES),
        (4_096, {"processes": 4}, FULL_SIZES),
        (512, {}, (41, 52, 41, 1_489)),
        (384, {}, (19, 33, 19, 838)),
        (384, {"group_count": 128}, (19, 33, 19, 209)),
        (768, {"processes": 2}, (38, 67, 38, 1_676)),
        (1, {}, (8, 24, 8, 512)),
    ],
)
def test_the_caches_follow_the_limit(limit_mib, cluster, expected):
    assert fit_caches(Settings(cluster=ClusterSettings(**cluster)), limit_mib * MIB) == expected


@pytest.mark.parametrize("source", ["file", "environment", "command line"])
@pytest.mark.parametrize("size_mib", [128, 64])
def test_an_explicit_size_wins_even_if_it_is_the_default(tmp_path, monkeypatch, source, size_mib):
    file = tmp_path / "node.yaml"
    file.write_text(f"store: {{block_cache_mib: {size_mib}}}" if source == "file" else "{}")
    if source == "environment":
        monkeypatch.setenv("WHEELSCHED_STORE__BLOCK_CACHE_MIB", str(size_mib))
    store = load_fitted_settings(file, 384 * MIB, overrides={"store.block_cache_mib": size_mib} if source == "command line" else {}).store
    assert (store.block_cache_mib, store.write_buffer_mib) == (size_mib, 33)


def test_each_process_gets_the_caches_of_a_node_with_its_share_of_the_limit():
    machine = load_fitted_settings(None, 2 * 384 * MIB, overrides={"cluster.processes": 2})
    assert [(each.store.block_cache_mib, each.store.write_buffer_mib) for each in process_settings(machine)] == [(19, 33)] * 2


def test_fitted_sizes_are_not_reported_as_ineffective_settings():
    assert list(ineffective_settings(load_fitted_settings(None, 384 * MIB, overrides={"store.kind": "memory"}))) == []


def run_command(tmp_path, command, limit_mib, settings, *arguments):
    file = tmp_path / "node.yaml"
    file.write_text(json.dumps({"node": {"data_dir": str(tmp_path)}, "http": {"port": 0}} | settings))
    return CliRunner().invoke(command, [*arguments, str(file)], env=limit_memory(tmp_path / "system", limit_mib)).stdout


def test_config_check_does_not_depend_on_the_limit(tmp_path):
    store = json.loads(run_command(tmp_path, check, 384, {}, "--json"))["store"]
    assert (store["block_cache_mib"], store["write_buffer_mib"]) == (128, 128)


@pytest.mark.slow
def test_doctor_shows_the_limit_and_the_caches(tmp_path):
    settings = {"store": {"write_buffer_mib": 16}}
    assert "384 MiB (cgroup); block cache 19 MiB, write buffers 16 MiB" in run_command(tmp_path, doctor, 384, settings, "-c")
    sizes = {"block_cache_mib": 19, "write_buffer_mib": 16, "job_cache_mib": 19, "log_cache_kib": 838}
    memory = json.loads(run_command(tmp_path, doctor, 384, settings, "--json", "-c"))["memory"]
    assert memory == {"limit_mib": 384, "limit_source": "cgroup", "processes": 1, **sizes}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit_mib", "settings", "advice"),
    [
        (384, {}, []),
        (256, {}, ["allow at least"]),
        (1_024, {"store": {"block_cache_mib": 512, "write_buffer_mib": 256}}, ["allow more mem"]),
        (2_048, {"store": {"block_cache_mib": 512, "write_buffer_mib": 256}}, []),
    ],
)
def test_doctor_warns_about_too_little_memory(tmp_path, limit_mib, settings, advice):
    findings = json.loads(run_command(tmp_path, doctor, limit_mib, settings, "--json", "-c"))["findings"]
    assert [finding["advice"][:14] for finding in findings if finding["check"] == "memory"] == advice


def test_a_tree_counts_all_descendants_and_no_other_process(monkeypatch):
    parents, sizes = {1: 0, 10: 1, 11: 10, 12: 10, 13: 12, 20: 1}, {1: 1, 10: 2, 11: 4, 12: 8, 13: 16, 20: 32, 14: 64}
    monkeypatch.setattr("psutil.pids", lambda: list(parents))
    monkeypatch.setattr("wheelsched.runtime.memory_use._parent_of", parents.get)
    monkeypatch.setattr("wheelsched.runtime.memory_use.process_bytes", sizes.get)
    tree = ProcessTree(10)
    assert tree.used_bytes() == 30
    del parents[13]
    parents[14] = 11
    assert tree.used_bytes() == 78


@pytest.mark.parametrize("platform", ["win32", "darwin"])
def test_a_tree_reads_no_process_where_memory_is_not_measured(monkeypatch, platform):
    read = []
    monkeypatch.setattr("wheelsched.runtime.memory_use.sys", SimpleNamespace(platform=platform))
    monkeypatch.setattr("psutil.Process", lambda pid: read.append(pid) or SimpleNamespace(ppid=lambda: 0))
    assert ProcessTree(os.getpid()).used_bytes() == 0
    assert read == []


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports this")
def test_the_pages_of_files_do_not_count(tmp_path):
    (tmp_path / "table").write_bytes(b"x" * 32 * MIB)
    before = process_bytes(os.getpid())
    with (tmp_path / "table").open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
        assert mapped.find(b"y") < 0
        assert 0 < process_bytes(os.getpid()) < before + 16 * MIB


RELEASE = """
import os
from wheelsched.runtime.allocator import release_free_memory
from wheelsched.runtime.memory_use import process_bytes

kept = [b"x" * (30_000 + number) for number in range(2_000)][::100]
before = process_bytes(os.getpid())
release_free_memory()
print(before - process_bytes(os.getpid()))
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc's allocator needs this")
def test_free_memory_between_live_blocks_is_returned():
    assert int(subprocess.check_output([sys.executable, "-c", RELEASE])) > 40 * MIB
