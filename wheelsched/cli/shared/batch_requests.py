"""Helpers for commands that act on many items.

One rejected item does not stop the others, and a briefly unavailable node is retried. A command that has to stop midway reports what was
done and how to continue.
"""

from __future__ import annotations

import re
import shutil
import tempfile
import uuid
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import IO, Any, Final, Generic, TypeVar, cast

from wheelsched.cli.shared.errors import INTERRUPTED, OK, USAGE, CommandFailed, exit_code_of, failure_of
from wheelsched.cli.shared.node_client import TEMPORARY_ERRORS, BatchItemResult, NodeConnection
from wheelsched.cli.shared.options import CommandContext
from wheelsched.cli.shared.output import print_notice
from wheelsched.core import exact_json
from wheelsched.core.errors import InvalidRequest, OutcomeUnknown, PayloadTooLarge, WheelschedError
from wheelsched.core.json_documents import load_json, load_one_json
from wheelsched.core.text_files import FILE_BYTES_MAX, MIB, TextFileReadError, encoding_of, normalise, read_text

P = TypeVar("P")  # an item's identifier, such as its line number or name
R = TypeVar("R")

_REQUESTS_AT_ONCE: Final = 8
_BATCH_ITEMS: Final = 500
_BATCH_BYTES: Final = 8 * 1024 * 1024
REFUSED_SHOWN: Final = 20
_START_BYTES: Final = 65_536
_COMMENT: Final = re.compile(r"^[ \t]*#.*", re.MULTILINE)
# Matches input that is not JSON Lines: after any comments, an array, an object that is not closed on its first line, or a lone CR.
_NOT_JSON_LINES: Final = re.compile(rb"(?:\xef\xbb\xbf|\s|#[^\r\n]*+)*+(?:\[|(?=\{)[^\n]*[{\[,:][ \t\r]*+\n|[^\r\n]*+\r[^\r\n])")


def once(session: CommandContext, call: Callable[..., object], *args: Any, key: str | None, **options: Any) -> Any:
    """Call the SDK method `call` with an idempotency key, and return the JSON response. If `key` is None, a random key is used.

    If the outcome is unknown, the error tells the user the key for a safe retry.
    """
    key = key or uuid.uuid4().hex
    try:
        return session.remote.call_json(call, *args, **options, idempotency_key=key)
    except OutcomeUnknown as error:
        message = f"{error.detail}\nit is safe to repeat the command with --key {key} and the same options"
        raise CommandFailed(message, exit_code=exit_code_of(error), code=error.code) from error


# One request per item


def each(
    session: CommandContext,
    names: Sequence[str],
    act: Callable[[str], object],
    *,
    describe: Callable[[Any], str],
    key: str,
    member: str,
    done_key: str = "",
) -> int:
    """Call the client method `act` for every name, continuing after rejections. Return the highest exit code.

    `describe` formats a response for people.
    `key` is the JSON field that lists the responses and rejections.
    `member` is the field that holds the name in a rejection.
    `done_key`, if given, is a JSON field that lists the names that succeeded.
    """
    results: list[object] = []
    succeeded: list[str] = []
    code = OK
    stopped: CommandFailed | None = None
    for done, name in enumerate(names):
        try:
            answer = session.remote.call_json(act, name)
        except (CommandFailed, WheelschedError, KeyboardInterrupt) as error:
            if not isinstance(error, WheelschedError) or not is_rejection(error):
                if done == 0:
                    raise
                stopped = stop(error, f"{done} of {len(names)} done", f"remaining: {' '.join(names[done:])}")
                break
            code = max(code, exit_code_of(error))
            results.append({member: name, "code": error.code, "detail": error.detail})
            session.output.say(f"{name}: {error.detail}")
        else:
            results.append(answer or {member: name})
            succeeded.append(name)
            session.output.say(f"{name}: {describe(answer)}")
    session.output.result({key: results} | ({done_key: succeeded} if done_key else {}))
    if stopped is not None:
        raise stopped
    return code


def is_rejection(error: WheelschedError) -> bool:
    """Return whether an error is final for its own item, and no reason to stop the others."""
    return not isinstance(error, TEMPORARY_ERRORS) and error.status < 500


def concurrently(act: Callable[[P], R], items: Iterable[P]) -> Iterator[R]:
    """Yield `act(item)` for each item in order, running a few calls at a time in threads.

    `act` may use a connection's `client`, but not its `call_json`, which reads the connection's latest response.
    """
    from concurrent.futures import Future, ThreadPoolExecutor

    threads, pending = ThreadPoolExecutor(_REQUESTS_AT_ONCE), deque[Future[R]]()
    try:
        for item in items:
            pending.append(threads.submit(act, item))
            if len(pending) > 4 * _REQUESTS_AT_ONCE:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
    finally:
        threads.shutdown(wait=False, cancel_futures=True)


def stop(error: BaseException, done: str, resume_hint: str) -> CommandFailed:
    failure = failure_of(error) if isinstance(error, Exception) else CommandFailed("interrupted", exit_code=INTERRUPTED, code="interrupted")
    assert failure is not None
    return CommandFailed(f"{done}, then: {failure.message}\n{resume_hint}", exit_code=failure.exit_code, code=failure.code)


# Batches


@dataclass
class BatchSendResult(Generic[P]):
    """The result of sending items in batches.

    `refused` has (item, problem) pairs. `stopped` is the error that kept the rest from being sent, which the caller should raise.
    `existing` counts the jobs that had been created before, by their status or as `expired`.
    """

    done: int = 0
    existing: Counter[str] = field(default_factory=Counter)
    refused: list[tuple[P, Mapping[str, Any]]] = field(default_factory=list)
    stopped: CommandFailed | None = None


def send(
    session: CommandContext,
    path: str,
    member: str,
    items: Iterable[tuple[P, bytes]],
    *,
    doing: str,
    done: str,
    resume_hint: str,
    on_done: Callable[[P, BatchItemResult], None] = lambda _place, _result: None,
    on_refused: Callable[[P, Mapping[str, Any]], None] | None = None,
    on_expired: Callable[[P], None] = lambda _place: None,
    is_done: Callable[[P, BatchItemResult], bool] = lambda _place, _result: True,
    total: int | None = None,
) -> BatchSendResult[P]:
    """Send JSON items in batches to the endpoint `path`, which must be safe to retry. Return how many succeeded and which were rejected.

    `member` is the request field that lists the items.
    `items` are (label, JSON) pairs. The label, such as a line number, identifies the item in the result.
    `doing` is the text of the progress bar, and `total` its length. `on_done` is called for each item that is done.
    `on_refused`, if given, gets each rejected item, and the result then does not list them.
    `on_expired` gets each item whose job was created before and has expired since. It counts as `existing`.
    `is_done` says whether an accepted item had an effect. If not, it counts as `existing`.
    If sending stops midway, the error message uses `done` to describe the finished items, and `resume_hint` to say how to continue.
    """
    sent: BatchSendResult[P] = BatchSendResult()
    with session.output.progress() as bar:
        task = bar.add_task(doing, total=total) if bar else None
        try:
            for batch in _batches(items):
                for place, result in _settled(session.remote, path, member, batch):
                    if result.status >= 300 and result.problem.get("expired"):
                        sent.existing["expired"] += 1
                        on_expired(place)
                    elif result.status >= 300 and on_refused is not None:
                        on_refused(place, result.problem)
                    elif result.status >= 300:
                        sent.refused.append((place, result.problem))
                    elif is_done(place, result):
                        sent.done += 1
                        on_done(place, result)
                    else:
                        sent.existing[result.job.get("status", "")] += 1
                    if bar is not None and task is not None:
                        bar.advance(task)
        except (CommandFailed, WheelschedError, KeyboardInterrupt) as error:
            if not session.remote.was_reachable:
                raise
            sent.stopped = stop(error, f"{sent.done} {done}", resume_hint)
    return sent


def _batches(items: Iterable[tuple[P, bytes]]) -> Iterator[list[tuple[P, bytes]]]:
    batch: list[tuple[P, bytes]] = []
    size = 0
    for item in items:
        if batch and (len(batch) == _BATCH_ITEMS or size + len(item[1]) > _BATCH_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(item)
        size += len(item[1])
    if batch:
        yield batch


def _settled(remote: NodeConnection, path: str, member: str, batch: Sequence[tuple[P, bytes]]) -> Iterator[tuple[P, BatchItemResult]]:
    """Send a batch of (label, JSON) items, and yield (label, result) for each, in order.

    If an item still has a temporary error after the retries, raise that error after yielding the other results.
    """
    try:
        results = remote.send_batch(path, member, [item for _, item in batch])
    except (InvalidRequest, PayloadTooLarge) as error:
        # One item can invalidate the whole request, for example by its depth. Bisect the batch so that the other items still succeed.
        if len(batch) == 1:
            yield batch[0][0], BatchItemResult(error.status, problem={"code": error.code, "detail": error.detail})
            return
        for half in (batch[: len(batch) // 2], batch[len(batch) // 2 :]):
            yield from _settled(remote, path, member, half)
        return
    failed: WheelschedError | None = None
    for (place, _), result in zip(batch, results, strict=True):
        if isinstance(result, WheelschedError):
            failed = failed or result
        else:
            yield place, result
    if failed is not None:
        raise failed


# Files with one item per line


def lines_of(source: IO[bytes], least: str) -> Iterator[tuple[int, bytes, dict[str, Any]]]:
    """Return an iterator of (line number, text, object) for the items in a file.

    The whole file is validated first, so that a bad line cannot leave the earlier ones created. `least` names the required fields, for the
    error message. The text is meant to be sent unchanged, so that numbers keep their digits.
    """
    if not source.seekable():
        kept = cast("IO[bytes]", tempfile.TemporaryFile())  # noqa: SIM115  # it goes with its last reader
        try:
            shutil.copyfileobj(source, kept)
            kept.seek(0)
        except OSError as error:
            raise CommandFailed(f"no space for the input in {tempfile.gettempdir()} ({error.strerror}); pass a file instead") from error
        return _twice(kept, "<stdin>", least)
    return _twice(source, source.name, least)


def _twice(source: IO[bytes], name: str, least: str) -> Iterator[tuple[int, bytes, dict[str, Any]]]:
    begin = source.tell()
    try:
        for _ in _items(source, least):
            pass
    except TextFileReadError as error:
        place = f"{name}:{error.line}" if error.line else name
        raise CommandFailed(f"{place}: {error.message}; nothing was sent", exit_code=USAGE, code="usage") from error
    source.seek(begin)
    return _items(source, least)


def _items(source: IO[bytes], least: str) -> Iterator[tuple[int, bytes, dict[str, Any]]]:
    for number, text, item in _values(source):
        if not isinstance(item, dict):
            raise TextFileReadError(f"not an object with at least {least}", line=number)
        yield number, text, item


def _values(source: IO[bytes]) -> Iterator[tuple[int, bytes, Any]]:
    """Yield (line number, JSON text, parsed value) for each item in a file.

    JSON Lines in UTF-8 are streamed, so the file may have any size. Any other layout, such as an array or indented objects, is read whole.
    """
    begin = source.tell()
    start = source.read(_START_BYTES)
    source.seek(begin)
    if encoding_of(start) == "utf-8" and not _NOT_JSON_LINES.match(start):
        for number in count(1):
            data = source.readline(FILE_BYTES_MAX + 1)
            if not data:
                return
            if len(data) > FILE_BYTES_MAX:
                raise TextFileReadError(f"the line is longer than {FILE_BYTES_MAX // MIB} MiB", line=number)
            text = normalise(data.decode("utf-8", "surrogateescape")).strip()
            if text and not text.startswith("#"):
                # Leave a repeated key to the node, which rejects only that line.
                item = load_one_json(text, first_line=number, allow_repeats=True)
                yield number, text.encode(), item
    text, last = _COMMENT.sub("", read_text(source)), 0
    for line, item in load_json(text, unpack=True):
        # The number identifies the item, also in its idempotency key, so items on the same line get consecutive numbers.
        last = max(line, last + 1)
        yield last, exact_json.encode(item), item


def report_lines(session: CommandContext, sent: BatchSendResult[int], done: str, **more: str) -> None:
    """Print how many lines of an input file succeeded and which were rejected. Then raise the error that stopped the sending, if any.

    `done` is the text that follows the count of successes. `more` has extra fields for the `--json` output.
    """
    if session.output.as_json:
        refused = [{"line": line, "problem": problem} for line, problem in sent.refused]
        existing = {"existing": dict(sent.existing)} if sent.existing else {}
        session.output.document({done.rpartition(" ")[2]: sent.done, **existing, "refused": refused, **more})
    session.output.say(f"{sent.done} {done}, {len(sent.refused)} rejected{describe_existing(sent.existing)}")
    for line, problem in sent.refused[:REFUSED_SHOWN]:
        session.output.say(f"  line {line}: {problem.get('detail')}")
    if len(sent.refused) > REFUSED_SHOWN:
        session.output.say(f"  and {len(sent.refused) - REFUSED_SHOWN} more; use --json to see all")
    warn_of_failed(sent.existing, "`wheelsched jobs copy` enqueues them again")
    if sent.stopped is not None:
        raise sent.stopped


def describe_existing(existing: Counter[str]) -> str:
    """Return a text such as ", 3 already existed (2 CANCELLED, 1 QUEUED)", or an empty string if no job did."""
    statuses = ", ".join(f"{jobs} {status}" for status, jobs in existing.most_common())
    return f", {existing.total()} already existed ({statuses})" if existing else ""


def count_failed(existing: Counter[str]) -> int:
    return sum(existing[status] for status in ("CANCELLED", "CANCEL_REQUESTED", "DEAD", "SKIPPED"))


def warn_of_failed(existing: Counter[str], remedy: str) -> None:
    """Warn if a command has found jobs under its idempotency keys that will never do their work."""
    if failed := count_failed(existing):
        print_notice(f"warning: {failed} of the existing jobs will not run; {remedy}")
