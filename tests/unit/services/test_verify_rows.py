"""`verify` accepts every row that a served format writes, and its second decoder finds damage that the typed decoders pass over."""

import pytest

from tests.formats.golden import Replica, read_golden
from wheelsched.cluster.replication.snapshots import SnapshotRowsChunk
from wheelsched.model import keys, rows
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_REPLAYED
from wheelsched.services.backup.verify import _read_rows


def written_rows(format_version, entry_count=None):
    replica = Replica()
    for group, payload, *_ in read_golden(format_version)[:entry_count]:
        replica.apply(group, payload)
    return replica.written


def verify_row(family, key, row):
    _read_rows(SnapshotRowsChunk(family=family, rows=[(key, row)], crc=0))


@pytest.mark.slow
@pytest.mark.parametrize("format_version", range(OLDEST_REPLAYED, NEWEST_FORMAT + 1))
def test_every_row_of_a_golden_log_is_accepted(format_version):
    written = written_rows(format_version)
    for family, key, row in written:
        verify_row(family, key, row)
    assert {family for family, _, _ in written} >= {keys.JOBS, keys.STATE, keys.ATTEMPTS, keys.DONE, keys.SCHEDULES, keys.META}


def test_damage_in_the_options_of_a_waiting_job_is_found():
    key, row = next((key, row) for family, key, row in written_rows(OLDEST_REPLAYED, 100) if family == keys.JOBS)
    spec, _ = rows.split_job(row)
    damaged = row.replace(spec, b"\xc1" + spec[1:])  # MessagePack never uses this byte
    assert rows.decode_header(damaged) == rows.decode_header(row)
    with pytest.raises(ValueError):
        verify_row(keys.JOBS, key, damaged)
