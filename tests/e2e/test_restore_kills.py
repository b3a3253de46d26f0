"""A restore that is killed at any point leaves no database that a node would start from, and continues when it is run again."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from contextlib import closing

from tests.harness.node import open_test_node
from tests.support.backups import back_up
from wheelsched.core.settings import StoreSettings
from wheelsched.model.keys import STATE_FAMILIES
from wheelsched.store.raftlog import stored_groups
from wheelsched.store.rocks import RocksStore

# For n = 1, 2, ...: restore into directory n, and die before the nth write, ingestion or rename; then restore again. Each restore runs
# in a fork of this script, which opens no database itself. It prints what it saw as JSON.
SCRIPT = """
import itertools, json, os, pathlib, signal, sys
from wheelsched.core.settings import ClusterSettings, NodeSettings, Settings
from wheelsched.services.backup import restore_data_dirs
from wheelsched.store import rocks, rocks_files, sorted_loader

backup, folder = map(pathlib.Path, sys.argv[1:])
sorted_loader.FILE_ROW_BYTES_MIN = 1_000

def restore(data_dir, kill_at=0):
    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    calls, filled = itertools.count(1), []
    def before(owner, name, action):
        method = getattr(owner, name)
        setattr(owner, name, lambda *args, **kwargs: (action(), method(*args, **kwargs))[1])
    for owner, name in ((rocks.RocksStore, "_write"), (rocks_files.RocksFileArea, "_try_ingest"), (pathlib.Path, "rename")):
        before(owner, name, lambda: next(calls) == kill_at and os.kill(os.getpid(), signal.SIGKILL))
    before(restore_data_dirs, "fill_group", lambda: filled.append(1))
    settings = Settings(node=NodeSettings(data_dir=str(data_dir)), cluster=ClusterSettings(group_count=2))
    restore_data_dirs.restore(backup, restore_data_dirs.check_backup(backup, settings), settings, [settings.node.id])
    os._exit(100 + len(filled))

seen = []
for point in itertools.count(1):
    data_dir = folder / str(point)
    if (code := restore(data_dir, point)) != -signal.SIGKILL:
        break
    seen.append({"has_db": (data_dir / "db").exists(), "groups_filled_again": restore(data_dir) - 100})
print(json.dumps({"kills": seen, "last_code": code}))
"""


def contents(data_dir):
    with closing(RocksStore(data_dir, StoreSettings(), identity=None)) as store:
        return stored_groups(store), [store.scan(family, b"", b"", 1 << 30) for family in STATE_FAMILIES]


def test_a_restore_that_is_killed_at_any_point_continues_and_gives_the_same_rows(tmp_path):
    async def take_backup():
        async with open_test_node(settings={"cluster": {"group_count": 2}}) as node:
            for number in range(40):
                await node.create("q", key=f"k{number}", payload=number, delay_s=60)
            await back_up(node, tmp_path / "backup")

    asyncio.run(take_backup())
    command = [sys.executable, "-c", SCRIPT, tmp_path / "backup", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    outcome = json.loads(done.stdout.splitlines()[-1])

    kills = outcome["kills"]
    assert outcome["last_code"] == 103 and not any(kill["has_db"] for kill in kills)
    assert {kill["groups_filled_again"] for kill in kills} == {3, 2, 1, 0}
    expected = contents(tmp_path / str(len(kills) + 1))
    assert len(expected[1][0]) == 40
    for point in range(1, len(kills) + 1):
        assert contents(tmp_path / str(point)) == expected
