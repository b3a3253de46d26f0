"""What commands ask a node: the SDK's client, and its answers as they came.

A program takes a record. A command shows what the node said, with every digit and with fields that this release does not know.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, ParamSpec, TypeVar

import msgspec

from wheelsched.cli.errors import UNREACHABLE, USAGE, CommandFailed
from wheelsched.client import Backoff, Client, Unreachable
from wheelsched.client.access import Access, AccessOptions
from wheelsched.client.blocking import BlockingTransport, finished
from wheelsched.client.calls import Calls, item_error
from wheelsched.client.transport import Headers, Request
from wheelsched.core import exact
from wheelsched.core.addresses import Address, split_addresses
from wheelsched.core.errors import OutcomeUnknown, QuotaExceeded, Unavailable, WheelschedError
from wheelsched.core.limits import PAGE_MAX

TIMEOUT_S: Final = 30.0
# Some seconds in all: an election takes one or two, a restart some more, and somebody may be waiting.
RETRIES: Final = 4
BACKOFF: Final = Backoff(initial_s=0.5, cap_s=5.0)
# What a repetition may cure.
PASSING: Final = (Unavailable, OutcomeUnknown, QuotaExceeded)

P = ParamSpec("P")
T = TypeVar("T")
Params = Mapping[str, str | int | None]


class _Transport(BlockingTransport):
    """Keeps the last answer that was no refusal, and does not wait for a node that was never there.

    `was_there`: somebody took a connection."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.answer = b""
        self.was_there = False
        self._refusals = 0

    async def exchange(self, address: Address, request: Request) -> tuple[int, Headers, bytes]:
        self.answer = b""
        try:
            status, headers, content = await super().exchange(address, request)
        except Unreachable as error:
            self._refusals += 1
            if self.was_there or self._refusals < len(self._addresses):
                raise
            remedy = "start one with `wheelsched dev`, or set --url or WHEELSCHED_URL"
            if "certificate verify failed" in error.detail:
                remedy = "specify the CA that signed its certificate with --ca-file or WHEELSCHED_CA_FILE"
            raise CommandFailed(
                f"cannot reach a wheelsched node at {address.url} ({error.detail}); {remedy}", exit_code=UNREACHABLE, code="unreachable"
            ) from error
        except OutcomeUnknown:
            self.was_there = True
            raise
        self.was_there = True
        if status < 300:
            self.answer = content
        return status, headers, content


class Result(msgspec.Struct):
    """One result of a batch."""

    status: int
    job: dict[str, Any] = {}
    schedule: dict[str, Any] = {}
    problem: dict[str, Any] = {}

    def value(self) -> Result | WheelschedError:
        """An error only where a repetition may cure it."""
        error = None if self.status < 300 else item_error(self.status, self.problem)
        return error if isinstance(error, PASSING) else self


class Remote:
    """A node, or several to turn to, as `--url` names them. Raises `WheelschedError` for refusals, `CommandFailed` if nobody is there."""

    def __init__(self, url: str, access: AccessOptions | None = None, *, timeout_s: float = TIMEOUT_S, retries: int | None = None) -> None:
        try:
            self._transport = _Transport(
                split_addresses(url) or [url],
                timeout_s=timeout_s,
                retries=RETRIES if retries is None else retries,
                backoff=BACKOFF,
                access=Access(**(access or {})),
            )
        except ValueError as error:
            raise CommandFailed(str(error), exit_code=USAGE, code="usage") from None
        self._given = url, access
        self._calls = Calls(self._transport, auto_idempotency=False)
        self.client = Client(transport=self._transport)

    @property
    def url(self) -> str:
        """The node that is asked, without the name and password that were given."""
        return self._transport.url

    @property
    def was_there(self) -> bool:
        return self._transport.was_there

    def again(self, *, timeout_s: float) -> Remote:
        """The same on a connection of its own, for an answer that may take long."""
        return Remote(*self._given, timeout_s=timeout_s)

    def asked(self, call: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """What the node answered to a call of `client`; None where that has no body."""
        self.told(call, *args, **kwargs)
        return self._read(self._transport.answer)

    def told(self, call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """What a call of `client` returns. What must not be sent is a matter of usage here."""
        try:
            return call(*args, **kwargs)
        except ValueError as error:
            raise CommandFailed(str(error), exit_code=USAGE, code="usage") from error
        except WheelschedError:
            self._read(self._transport.answer)  # which says it better where that was no JSON at all
            raise

    def listed(self, call: Callable[..., object], *args: Any, key: str, limit: int | None, **options: Any) -> Iterator[dict[str, Any]]:
        """The items of those `pages`."""
        return (item for page in self.pages(call, *args, key=key, limit=limit, **options) for item in page[key])

    def pages(self, call: Callable[..., object], *args: Any, key: str, limit: int | None, **options: Any) -> Iterator[dict[str, Any]]:
        """A listing of `client`, page after page, until `limit` items have come under `key`."""
        cursor: str | None = None
        left = limit
        while left is None or left > 0:
            page = self.asked(call, *args, **options, limit=PAGE_MAX if left is None else min(left, PAGE_MAX), cursor=cursor)
            yield page
            left = None if left is None else left - len(page[key])
            cursor = page.get("next_cursor")
            if cursor is None:
                return

    # What `client` has no method for

    def get(self, path: str, params: Params | None = None) -> Any:
        return self.call("GET", path, params=params)

    def post(self, path: str, body: Any = None, *, headers: Mapping[str, str] | None = None) -> Any:
        return self.call("POST", path, body={} if body is None else body, headers=headers)

    def call(
        self, method: str, path: str, *, body: Any = None, params: Params | None = None, headers: Mapping[str, str] | None = None
    ) -> Any:
        """The answer's JSON; None where it has no body. A body of bytes is JSON and goes as it is."""
        data = body if body is None or isinstance(body, bytes) else exact.encode(body)
        return self._read(self.client.request(method, path, data, query=params, headers=headers))

    def send_batch(self, path: str, member: str, items: Sequence[bytes]) -> list[Result | WheelschedError]:
        """What became of each item; an error where it could not be settled. Raises what befell the request as a whole."""
        return finished(self._calls.send_batch(path, member, items, Result))

    def _read(self, answer: bytes) -> Any:
        try:
            return exact.read(answer) if answer else None
        except ValueError:
            told = f"{self.url} did not return JSON; is it a wheelsched node?"
            raise CommandFailed(told, exit_code=UNREACHABLE, code="unreachable") from None
