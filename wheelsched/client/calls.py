"""The code that all of a client's resources share: sending requests and batches, making idempotency keys, and decoding responses."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from functools import cache
from itertools import count
from typing import Any, Final, Protocol, TypeVar, cast

import msgspec

from wheelsched.client.codec import Codec, unseal_response
from wheelsched.client.durations import in_seconds
from wheelsched.client.encoding import decode, header_value
from wheelsched.client.enqueue_deadline import EnqueueDeadline
from wheelsched.client.transport import Answer, Repeat, Transport, after_unknown, is_repeatable
from wheelsched.core.errors import OutcomeUnknown, WheelschedError
from wheelsched.core.held_back import error_of_later_items
from wheelsched.core.limits import BATCH_BYTES_MAX, BATCH_ITEMS_MAX, IDEMPOTENCY_KEY_LENGTH_MAX
from wheelsched.core.placed_keys import new_key
from wheelsched.core.schemas.problem import from_problem

T = TypeVar("T")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)

# A slow request, such as a batch of 1,000 jobs or a large advance of the test clock, gets this multiple of the usual timeout.
_BATCH_TIMEOUT_FACTOR: Final = 4
# A larger batch is an upload: on a slow link, sending it may take longer than an enqueue's deadline.
_UPLOAD_BYTES_MIN: Final = 1024 * 1024


class BatchFailed(WheelschedError):
    """Some jobs or schedules in a batch were not created. The others were.

    Attributes:
        results: The created object or the error for each item, in the order given.
    """

    code, status, title = "batch-failed", 400, "Batch failed in part"

    def __init__(self, results: Sequence[Any], what: str = "jobs") -> None:
        failed = [(index, result) for index, result in enumerate(results) if isinstance(result, WheelschedError)]
        index, first = failed[0]
        super().__init__(f"{len(failed)} of {len(results)} {what} were not created; the first failure is at index {index}: {first.detail}")
        self.results = tuple(results)


class Valued(Protocol[R_co]):
    """One item of a batch response. `value` returns its result or its error."""

    def value(self) -> R_co | WheelschedError: ...


class _DecodingTransport:
    """Stands in for a transport, and passes every response through a codec."""

    def __init__(self, transport: Transport, codec: Codec) -> None:
        self._transport, self._codec = transport, codec

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    async def call(self, method: str, path: str, **options: Any) -> Answer:
        answer = await self._transport.call(method, path, **options)
        try:
            return msgspec.structs.replace(answer, body=unseal_response(self._codec, answer.body))
        except msgspec.DecodeError:  # The caller reports an invalid response.
            return answer


class Calls:
    """Sends requests through a transport and decodes the responses. `long_s` is the timeout for slow requests, such as batches."""

    def __init__(self, transport: Transport, *, auto_idempotency: bool, codec: Codec | None = None) -> None:
        self.codec = codec
        self.raw_transport = transport  # returns values as they are stored
        self.transport = transport if codec is None else cast(Transport, _DecodingTransport(transport, codec))
        self._auto_idempotency = auto_idempotency
        self.enqueue_timeout_s = transport.enqueue_timeout_s

    def new_deadline(self, waits: bool = True) -> EnqueueDeadline:
        """Return the deadline of a request that enqueues, counted from now."""
        return self.raw_transport.outage.new_deadline(self.enqueue_timeout_s, waits and self.raw_transport.waits_for_outage)

    @property
    def long_s(self) -> float:
        return self.transport.timeout_s * _BATCH_TIMEOUT_FACTOR

    async def ask(self, method: str, path: str, kind: type[T], **options: Any) -> T:
        """Send a request and decode its response as `kind`. The options are those of `Transport.call`."""
        return decoded((await self.transport.call(method, path, **options)).body, kind)

    def key(self, given: str | None) -> str | None:
        """Return the idempotency key for a create request: the caller's, or else a short-lived one that covers this client's retries."""
        if given is not None:
            return header_value("idempotency_key", given, length_max=IDEMPOTENCY_KEY_LENGTH_MAX)
        return new_key("") if self._auto_idempotency else None

    def job_keys(self, given: Sequence[str | None]) -> Sequence[str | None]:
        """Return the idempotency keys of jobs that are about to be sent: those that were `given`, and automatic ones for the rest."""
        if not self._auto_idempotency or None not in given:
            return given
        made = self.transport.new_job_keys(len(given))
        return [key or automatic for key, automatic in zip(given, made, strict=True)] if any(given) else made

    def once(self, given: str | None = None) -> dict[str, Any]:
        """Return the request options that keep a retry from taking effect a second time."""
        key = self.key(given)
        return {"repeat": Repeat.REFUSED} if key is None else {"headers": {"Idempotency-Key": key}}

    async def send_many(self, path: str, member: str, items: Sequence[bytes], kind: type[Valued[R]]) -> tuple[R | WheelschedError, ...]:
        """Send the items in requests of at most 1,000 items or 32 MiB, and return the result or error of each, in order.

        If a whole request fails, no more are sent, because they would probably fail too. Its items and all later ones get its error, and
        the earlier items keep their results.
        """
        results: list[R | WheelschedError] = []
        for chunk in chunks(items, overhead=len(member) + 8):
            try:
                results += await self.send_batch(path, member, chunk, kind)
            except WheelschedError as error:
                results += [error] * (len(items) - len(results))
                break
        return tuple(results)

    async def send_batch(
        self,
        path: str,
        member: str,
        items: Sequence[bytes],
        kind: type[Valued[R]],
        *,
        tail: bytes = b"",
        repeat: Repeat = Repeat.ALWAYS,
        order_keys: Sequence[Hashable] = (),
        deadline: EnqueueDeadline | None = None,
    ) -> list[R | WheelschedError]:
        """Send one batch, and return the result or error of each item. Items that fail with a temporary error are retried.

        Items that have the same value other than None in `order_keys` stay in order: none is retried without an earlier one that failed.
        """

        async def send(some: Sequence[bytes]) -> list[R | WheelschedError]:
            body = b'{"%b":[%b]%b}' % (member.encode(), b",".join(some), tail)
            answer = await self.transport.call(
                "POST", path, body=body, repeat=repeat, timeout_s=self.long_s, deadline=deadline, is_upload=len(body) > _UPLOAD_BYTES_MIN
            )
            values = batch_values(answer.body, kind, len(some))
            self.transport.leave_if_unavailable(answer, values)
            if answer.after_unknown:
                return [after_unknown(f"an earlier POST {path} may have taken effect", value) or value for value in values]
            return values

        results, counted_tries = await send(items), 0
        for tries in count(1):
            errors = {at: each for at, each in enumerate(results) if isinstance(each, WheelschedError) and is_repeatable(each, repeat)}
            if deadline is None or not all(map(deadline.outlasts, errors.values())):
                counted_tries += 1
            if counted_tries > self.transport.retries:
                errors = {at: error for at, error in errors.items() if deadline is not None and deadline.outlasts(error)}
            if not (again := _without_overtakers([*errors], results, order_keys) if errors and order_keys else [*errors]):
                break
            wait_s = self.transport.wait_s(tries)
            if (pause_s := wait_s if deadline is None else deadline.take_pause(errors[again[0]], wait_s)) is None:
                break
            await self.transport.pause(pause_s)
            try:
                answered = await send([items[index] for index in again])
            except WheelschedError as error:
                answered = [error] * len(again)  # The other items keep their results.
            for index, result in zip(again, answered, strict=True):
                before = results[index]
                if isinstance(before, OutcomeUnknown):
                    result = after_unknown(before.detail, result) or result
                results[index] = result
        return results


def _without_overtakers(again: list[int], results: Sequence[object], order_keys: Sequence[Hashable]) -> list[int]:
    """Return the indexes in `again`, except those that follow an item of their key which only the caller may send again."""
    retried = set(again)
    first_left: dict[Hashable, int] = {}
    for index, key in enumerate(order_keys):
        if key is not None and index not in retried and error_of_later_items(results[index]) is not None:
            first_left.setdefault(key, index)
    return [index for index in again if index < first_left.get(order_keys[index], len(results))]


def job_change(if_version: int | None = None) -> dict[str, Any]:
    """Return the options for a change of a job. The job remembers the key of its latest change, so that a retry changes nothing."""
    return {"headers": {"Idempotency-Key": new_key(""), **at_version(if_version).get("headers", {})}, "may_conflict": True}


def at_version(version: int | None) -> dict[str, Any]:
    """Return the options for a conditional update. It is not retried after an unknown outcome, because the version may have changed."""
    return {} if version is None else {"headers": {"If-Match": f'"v{version}"'}, "repeat": Repeat.REFUSED}


def paging(limit: int | None, cursor: str | None) -> list[tuple[str, str]]:
    named = (("limit", limit), ("cursor", cursor))
    return [(name, str(value)) for name, value in named if value is not None]


def given(**members: Any) -> dict[str, Any]:
    """Return the members that are not None, with durations in seconds."""
    return {name: value for name, value in in_seconds(members).items() if value is not None}


def item_error(status: int, problem: Mapping[str, Any] | None) -> WheelschedError:
    return from_problem(problem or {"detail": f"the server returned {status} for this item without a reason"})


def decoded(body: bytes | msgspec.Raw, kind: type[T]) -> T:
    try:
        return decode(bytes(body), kind)
    except msgspec.DecodeError as error:
        raise WheelschedError(f"the server's response is not a valid {kind.__name__.lstrip('_')}: {error}") from error


def batch_values(body: bytes, kind: type[Valued[R]], count: int) -> list[R | WheelschedError]:
    return values_of(decoded(body, _results_of(kind)).results, count)


def values_of(results: Sequence[Valued[R]], count: int) -> list[R | WheelschedError]:
    """Return the result or error of each item of a batch response, which must have `count` of them."""
    if len(results) != count:
        raise WheelschedError(f"the server returned {len(results)} results for {count} items")
    return [result.value() for result in results]


@cache
def _results_of(kind: Any) -> type[Any]:
    """Return the type of a response whose `results` are a list of `kind`."""
    return msgspec.defstruct("Results", [("results", list[kind])])


def chunks(items: Sequence[bytes], *, overhead: int) -> Iterator[Sequence[bytes]]:
    """Split the items into batches within the size limits. An oversized item gets a batch of its own, which the server rejects."""
    if 0 < len(items) <= BATCH_ITEMS_MAX and overhead + sum(map(len, items)) + len(items) <= BATCH_BYTES_MAX:
        yield items
        return
    start, size = 0, overhead
    for index, item in enumerate(items):
        if index > start and (index - start == BATCH_ITEMS_MAX or size + len(item) + 1 > BATCH_BYTES_MAX):
            yield items[start:index]
            start, size = index, overhead
        size += len(item) + 1
    if start < len(items):
        yield items[start:]
