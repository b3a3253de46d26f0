"""The CLI's connection to a node: the SDK's client, with access to the raw responses.

The SDK returns typed records. Commands instead show exactly what the node sent, with every digit and with fields that this release does not
know.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from email.utils import mktime_tz, parsedate_tz
from typing import Any, Final, ParamSpec, TypedDict, TypeVar

import msgspec

from wheelsched.cli.shared.errors import UNREACHABLE, USAGE, CommandFailed
from wheelsched.client import Backoff, Client, Unreachable
from wheelsched.client.access import Access, AccessOptions
from wheelsched.client.blocking_transport import BlockingTransport, finished
from wheelsched.client.bulk import in_key_order
from wheelsched.client.calls import Calls, item_error
from wheelsched.client.transport import Headers, Request, urls_of
from wheelsched.core import exact_json
from wheelsched.core.errors import Forbidden, OutcomeUnknown, QuotaExceeded, Unavailable, WheelschedError
from wheelsched.core.limits import PAGE_MAX
from wheelsched.core.urls import NodeEndpoint, split_addresses

TIMEOUT_S: Final = 30.0
# The retries last a few seconds in total: long enough for an election or a restart, but short enough for a waiting user.
RETRIES: Final = 4
BACKOFF: Final = Backoff(initial_s=0.5, cap_s=5.0)
# Temporary errors, which a retry may fix.
TEMPORARY_ERRORS: Final = (Unavailable, OutcomeUnknown, QuotaExceeded)

P = ParamSpec("P")
T = TypeVar("T")
Params = Mapping[str, str | int | None]


class _Transport(BlockingTransport):
    """A transport that keeps the body of the last successful response, and fails fast if no node was ever reachable.

    `date` is the last response's Date header.
    `was_replayed` says whether the last response was the stored one of an earlier request with the same idempotency key.
    `sent_count` counts the requests that have reached a node, including retries.
    """

    def __init__(self, *args: Any, is_source: bool, waits_for_node: bool, **options: Any) -> None:
        super().__init__(*args, **options)
        self._is_source, self._waits_for_node = is_source, waits_for_node
        self.answer = b""
        self.date = ""
        self.was_replayed = False
        self.sent_count = 0
        self._refusals = 0

    def _expect_node(self, data_dir: str) -> bool:
        return self._waits_for_node and super()._expect_node(data_dir)

    async def exchange(self, address: NodeEndpoint, request: Request) -> tuple[int, Headers, bytes]:
        self.answer, self.date = b"", ""
        try:
            status, headers, content = await super().exchange(address, request)
        except Unreachable as error:
            self._refusals += 1
            if self.sent_count or self._refusals < len(self._addresses):
                raise
            self._refusals = 0  # A later call tries every node again.
            if address.data_dir is not None:
                raise CommandFailed(error.detail, exit_code=UNREACHABLE, code="unreachable") from error
            remedy = "start one with `wheelsched dev`, or set --url or WHEELSCHED_URL, or give a worker's --data-dir"
            ca_option = "--ca-file or WHEELSCHED_CA_FILE"
            if self._is_source:
                remedy, ca_option = "check --source-url", "--source-ca-file"
            if "certificate verify failed" in error.detail:
                remedy = f"specify the CA that signed its certificate with {ca_option}"
            raise CommandFailed(
                f"cannot reach a wheelsched node at {address.url} ({error.detail}); {remedy}", exit_code=UNREACHABLE, code="unreachable"
            ) from error
        except OutcomeUnknown:
            self.sent_count += 1
            raise
        self.sent_count += 1
        self.date = headers.get("Date") or ""
        self.was_replayed = headers.get("Idempotent-Replayed") == "true"
        if status < 300:
            self.answer = content
        return status, headers, content


def choose_url(url: str | None, data_dir: str | os.PathLike[str] | None) -> str:
    """Return the address that `--url`, `--data-dir` or their environment variables give."""
    try:
        return ",".join(urls_of(url, data_dir))
    except ValueError as error:
        raise CommandFailed(str(error), exit_code=USAGE, code="usage") from None


class _JobFacts(TypedDict, total=False):
    job_id: str
    status: str
    conflict: str


class BatchItemResult(msgspec.Struct):
    """The result of one item in a batch response. Payloads are not decoded, because one such as `1e400` would fail the whole batch."""

    status: int
    job: _JobFacts = {}
    problem: dict[str, Any] = {}

    def value(self) -> BatchItemResult | WheelschedError:
        """Return the item's error if it is temporary, so that the SDK retries the item. Otherwise return this `BatchItemResult` itself."""
        error = None if self.status < 300 else item_error(self.status, self.problem)
        return error if isinstance(error, TEMPORARY_ERRORS) else self


class NodeConnection:
    """A connection to the node or nodes in `--url`.

    Requests raise `WheelschedError` if rejected, and `CommandFailed` if no node is reachable.
    With `is_source`, it is a second connection, to `--source-url`. It then ignores the environment, whose credentials belong to `--url`.
    Without `waits_for_node`, it neither starts a node in a data directory nor waits for one.
    """

    def __init__(
        self,
        url: str,
        access: AccessOptions | None = None,
        *,
        timeout_s: float = TIMEOUT_S,
        retries: int | None = None,
        is_source: bool = False,
        waits_for_node: bool = True,
    ) -> None:
        try:
            self._access = Access(**(access or {}), environment={} if is_source else os.environ)
            self._transport = _Transport(
                split_addresses(url) or [url],
                timeout_s=timeout_s,
                retries=RETRIES if retries is None else retries,
                backoff=BACKOFF,
                access=self._access,
                is_source=is_source,
                waits_for_node=waits_for_node,
            )
        except ValueError as error:
            raise CommandFailed(str(error), exit_code=USAGE, code="usage") from None
        self._given, self._is_source = (url, access), is_source
        self._calls = Calls(self._transport, auto_idempotency=False)
        self.client = Client(transport=self._transport)

    @property
    def url(self) -> str:
        """Return the URL of the current node, without any user name or password."""
        return self._transport.url

    @property
    def was_reachable(self) -> bool:
        return self._transport.sent_count > 0

    @property
    def was_replayed(self) -> bool:
        """True if this connection has sent only one request, and got the stored response of an earlier one."""
        return self._transport.was_replayed and self._transport.sent_count == 1

    def with_timeout(self, *, timeout_s: float, retries: int | None = None, waits_for_node: bool = True) -> NodeConnection:
        """Return a new connection to the same nodes with a different timeout, for a slow request."""
        return NodeConnection(*self._given, timeout_s=timeout_s, retries=retries, is_source=self._is_source, waits_for_node=waits_for_node)

    @property
    def names_tenant(self) -> bool:
        return bool(self.tenant)

    @property
    def tenant(self) -> str:
        return (self._given[1] or {}).get("tenant") or os.environ.get("WHEELSCHED_TENANT", "")

    @property
    def token(self) -> str:
        return self._access.token

    @property
    def node_time_ms(self) -> int | None:
        """The time of the last response by its sender's clock, rounded down to a second, or None if there was no response."""
        parsed = parsedate_tz(self._transport.date)
        return None if parsed is None else mktime_tz(parsed) * 1000

    def with_tenant(self, tenant: str) -> NodeConnection:
        url, access = self._given
        return NodeConnection(url, {**(access or AccessOptions()), "tenant": tenant}, is_source=self._is_source)

    def call_json(self, call: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Call a method of `client` and return the raw JSON of its response, or None if the response has no body."""
        self.call_sdk(call, *args, **kwargs)
        return self._read(self._transport.answer)

    def call_raw(self, call: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> bytes:
        """Call a method of `client` and return the bytes of its response."""
        self.call_sdk(call, *args, **kwargs)
        return self._transport.answer

    def call_sdk(self, call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a method of `client` and return its result. An argument that the SDK rejects becomes a usage error."""
        try:
            return call(*args, **kwargs)
        except ValueError as error:
            raise CommandFailed(str(error), exit_code=USAGE, code="usage") from error
        except WheelschedError:
            self._read(self._transport.answer)  # raises a clearer error if the response was not JSON at all
            raise

    def listed(self, call: Callable[..., object], *args: Any, key: str, limit: int | None, **options: Any) -> Iterator[dict[str, Any]]:
        """Yield the items of all pages of a listing. The arguments are those of `pages`."""
        return (item for page in self.pages(call, *args, key=key, limit=limit, **options) for item in page[key])

    def pages(self, call: Callable[..., object], *args: Any, key: str, limit: int | None, **options: Any) -> Iterator[dict[str, Any]]:
        """Call the SDK's listing method `call` repeatedly, following its cursor, and yield each page as JSON.

        `key` is the field of a page that lists its items. Stop after `limit` items in total, or at the last page.
        """
        cursor: str | None = None
        left = limit
        while left is None or left > 0:
            page = self.call_json(call, *args, **options, limit=PAGE_MAX if left is None else min(left, PAGE_MAX), cursor=cursor)
            yield page
            left = None if left is None else left - len(page[key])
            cursor = page.get("next_cursor")
            if cursor is None:
                return

    # Endpoints for which `client` has no method

    def get(self, path: str, params: Params | None = None) -> Any:
        return self.call("GET", path, params=params)

    def post(self, path: str, body: Any = None, *, headers: Mapping[str, str] | None = None) -> Any:
        return self.call("POST", path, body={} if body is None else body, headers=headers)

    def call(
        self, method: str, path: str, *, body: Any = None, params: Params | None = None, headers: Mapping[str, str] | None = None
    ) -> Any:
        """Send a request and return the response's JSON, or None if it has no body. A `body` of bytes is sent unchanged as JSON."""
        data = body if body is None or isinstance(body, bytes) else exact_json.encode(body)
        return self._read(self.client.request(method, path, data, query=params, headers=headers))

    def send_batch(self, path: str, member: str, items: Sequence[bytes]) -> list[BatchItemResult | WheelschedError]:
        """Send JSON `items` to `path` as the list field `member`. Return each item's result, or its error if retries did not help.

        Raise if the whole request fails.
        """
        return finished(self._calls.send_batch(path, member, items, BatchItemResult))

    def in_key_order(self, verb: str, job_ids: Sequence[str]) -> Sequence[str]:
        """Sort the ids of jobs that are changed one by one, so that no ordered key is reordered and no cancelled job starts."""
        try:
            return finished(in_key_order(self._calls, verb, job_ids))
        except Forbidden:  # The token allows only single changes.
            return job_ids

    def _read(self, answer: bytes) -> Any:
        try:
            return exact_json.read(answer) if answer else None
        except ValueError:
            message = f"{self.url} did not return JSON; is it a wheelsched node?"
            raise CommandFailed(message, exit_code=UNREACHABLE, code="unreachable") from None
