"""Every format that is served turns its golden log into the recorded bytes, with and without compiled code."""

from __future__ import annotations

import subprocess
import sys
from typing import get_args

import msgpack
import pytest
from msgspec import Struct
from msgspec.structs import astuple

from tests.formats.golden import Replica, read_golden
from tests.harness.releases import FORMAT_OF_RELEASE, RELEASES, release_tree
from wheelsched.engine import context, fast_path
from wheelsched.model import keys, rows
from wheelsched.model.commands import AnyCommand, UpdateJob, decode_entry, encode_entry
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_REPLAYED

REPLAYED = [*(pytest.param(older, marks=pytest.mark.slow) for older in range(OLDEST_REPLAYED, NEWEST_FORMAT)), NEWEST_FORMAT]
ADVICE = (
    "Replicas of two releases would now write different rows. Gate the change on `group_state.format`. "
    "If this format is not released yet, record it again with `python -m tests.formats.golden`. "
    "Otherwise, open the next format as docs/contributing/releasing.md describes."
)


def only_appends(recorded, encoded):
    """Return whether an entry is encoded as recorded, apart from fields appended to its structs, which an older release ignores."""
    old, new = msgpack.unpackb(recorded, strict_map_key=False), msgpack.unpackb(encoded, strict_map_key=False)
    return without_appended(decode_entry(encoded), new, old) == old


def without_appended(value, new, old):
    """Return `new`, which is `value` as plain lists, with each struct in it cut to the length that it has in `old`."""
    if isinstance(value, Struct) and isinstance(new, list):
        tag = [None] * (value.__struct_config__.tag is not None)
        return [without_appended(*each) for each in zip([*tag, *astuple(value)], new, old, strict=False)]
    if isinstance(value, list | tuple) and len(new) == len(old):
        return [without_appended(*each) for each in zip(value, new, old, strict=True)]
    return new


def first_difference(format_version):
    replica = Replica()
    for number, line in enumerate(read_golden(format_version)):
        group, payload, *_ = line
        entry = decode_entry(payload)
        if not only_appends(payload, encode_entry(entry)) or replica.apply(group, payload)[0] != line:
            return f"entry {number}, with {sorted({type(command).__name__ for command in entry.commands})}"
    return None


@pytest.mark.parametrize("format_version", REPLAYED)
@pytest.mark.parametrize("engine", ["compiled", "plain"])
def test_each_entry_writes_the_recorded_bytes(format_version, engine, monkeypatch):
    if engine == "plain":
        monkeypatch.setattr(fast_path, "COMPILED_RULES", None)
    assert first_difference(format_version) is None, ADVICE


def test_the_newest_log_holds_every_command():
    used = {type(command) for _, payload, *_ in read_golden(NEWEST_FORMAT) for command in decode_entry(payload).commands}
    assert used == set(get_args(AnyCommand))


def test_a_field_appended_without_a_gate_is_noticed(monkeypatch):
    class LongerAttemptRow(rows.AttemptRow, array_like=True, frozen=True):
        appended: int = 0

    monkeypatch.setattr(context, "AttemptRow", LongerAttemptRow)
    assert first_difference(OLDEST_REPLAYED) is not None


def test_a_rule_changed_without_a_gate_is_noticed(monkeypatch):
    monkeypatch.setattr(context, "placed", lambda _job_id, base_ms, window_ms: (int(window_ms > 0), base_ms))
    assert first_difference(OLDEST_REPLAYED) is not None


@pytest.mark.parametrize("format_version", REPLAYED)
def test_the_reference_msgpack_package_reads_and_writes_the_same_bytes(format_version):
    replica = Replica()
    encoded = [replica.apply(group, payload)[0][1] for group, payload, *_ in read_golden(format_version)]
    for family, key, row in replica.written:
        if family in (keys.STATE, keys.ATTEMPTS, keys.DONE, keys.COUNTS, keys.SCHEDULES):
            encoded.append(row[1:])
        elif family == keys.JOBS:
            encoded.append(rows.split_job(row)[0])
        elif family == keys.META and key[2:3] in b"aegkKmnqtuvw":
            encoded.append(row.removeprefix(rows.FORMAT))
    assert len(encoded) > 10_000
    assert [data for data in encoded if msgpack.packb(msgpack.unpackb(data, strict_map_key=False)) != data] == []


@pytest.mark.slow
@pytest.mark.blocking_allowed
def test_the_last_release_reads_the_entries_that_are_written_in_its_format():
    """A field that was appended to a command, such as `UpdateJob.retry`, is in the log with its default."""
    program = (
        "import sys; from wheelsched.model.commands import decode_entry, encode_entry\n"
        "for line in sys.stdin: print(encode_entry(decode_entry(bytes.fromhex(line))).hex())"
    )
    recorded = [payload for _, payload, *_ in read_golden(FORMAT_OF_RELEASE[RELEASES[-1]])]
    entries = list(map(decode_entry, recorded))
    assert any(isinstance(command, UpdateJob) for entry in entries for command in entry.commands)
    written = "\n".join(encode_entry(entry).hex() for entry in entries)
    read = subprocess.check_output([sys.executable, "-c", program], cwd=release_tree(RELEASES[-1]), input=written, text=True)
    assert list(map(bytes.fromhex, read.split())) == recorded
