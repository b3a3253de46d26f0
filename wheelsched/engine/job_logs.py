"""Writes and deletes the rows of an attempt's log (`model/job_logs.py`)."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from wheelsched.core.job_logs import BoundedLog, NumberedLine
from wheelsched.engine.transaction import Transaction
from wheelsched.model import keys
from wheelsched.model.commands import AppendLog
from wheelsched.model.job_logs import AttemptLogRow, LogChunk, chunk_key, decode_attempt_log, encode_attempt_log
from wheelsched.model.rows import JobState

# An append rewrites up to this much of a log, as `NumberedLine.size_bytes` counts it. A longer line is a chunk of its own.
_CHUNK_BYTES_MAX: Final = 4 * 1024


def append_lines(txn: Transaction, key: bytes, job: JobState, command: AppendLog, format_version: int) -> int | None:
    """Add the command's new lines to the log at `key`. Return by how many bytes its rows grew, or None if nothing was new."""
    old_row = txn.get(keys.META, key) or b""
    before = decode_attempt_log(old_row) if old_row else AttemptLogRow(job.attempt, job.started_at_ms)
    if command.dedup_id and command.dedup_id == before.dedup_id:
        return None
    lines, line_count = [*before.lines], before.line_count
    omitted_at, omitted_count = command.omitted if format_version >= 4 else (0, 0)
    for index, line in enumerate(command.lines):
        line_count += omitted_count if index == omitted_at else 0
        if not line.number or line.number > line_count:
            line_count = line.number or line_count + 1
            if not command.is_over_quota:
                lines.append(replace(line, number=line_count))
    if line_count == before.line_count:
        return None
    after = replace(before, lines=lines, line_count=line_count, dedup_id=command.dedup_id)
    after = _in_chunks(txn, key, after) if format_version >= 4 else replace(after, lines=BoundedLog(lines).lines())
    row = encode_attempt_log(after)
    txn.put(keys.META, key, row)
    return len(row) + after.chunk_bytes - len(old_row) - before.chunk_bytes


def _in_chunks(txn: Transaction, key: bytes, log: AttemptLogRow) -> AttemptLogRow:
    """Move all but a log's newest lines into chunks, delete the chunks that no longer fit the log's limit, and return the log's row."""
    *full, newest = _split(log.lines)
    if not newest:
        return log
    rows = {lines[0].number: encode_attempt_log(AttemptLogRow(log.attempt, log.started_at_ms, lines)) for lines in full}
    added = [_chunk_of(lines, len(rows[lines[0].number])) for lines in full]
    # The newest lines count towards the limit as the last chunk, which is never dropped.
    *kept, _ = BoundedLog([*log.chunks, *added, _chunk_of(newest, 0)]).lines()
    for chunk in log.chunks:
        if chunk not in kept:
            txn.delete(keys.META, chunk_key(key, chunk))
    for chunk in kept:
        if chunk.first_number in rows:
            txn.put(keys.META, chunk_key(key, chunk), rows[chunk.first_number])
    return replace(log, lines=newest, chunks=tuple(kept))


def _split(lines: list[NumberedLine]) -> list[list[NumberedLine]]:
    groups: list[list[NumberedLine]] = [[]]
    size_bytes = 0
    for line in lines:
        if size_bytes and size_bytes + line.size_bytes > _CHUNK_BYTES_MAX:
            groups.append([])
            size_bytes = 0
        groups[-1].append(line)
        size_bytes += line.size_bytes
    return groups


def _chunk_of(lines: list[NumberedLine], row_bytes: int) -> LogChunk:
    return LogChunk(lines[0].number, sum(line.size_bytes for line in lines), row_bytes)


def delete_log(txn: Transaction, key: bytes) -> int:
    """Delete the log at `key` with its chunks, and return the size of those rows."""
    row = txn.get(keys.META, key) or b""
    chunks = decode_attempt_log(row).chunks if row else ()
    for each in (key, *(chunk_key(key, chunk) for chunk in chunks)):
        txn.delete(keys.META, each)
    return len(row) + sum(chunk.row_bytes for chunk in chunks)
