"""Makes one call for a callback or sink: gathers its credentials, signs it, sends it in time, and explains a rejection."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Self

import aiohttp
from aiohttp.client_reqrep import ConnectionKey
from msgspec.structs import replace
from multidict import CIMultiDict
from yarl import URL

from wheelsched.core.schemas.callbacks import (
    METHODS_WITHOUT_BODY,
    NO_TOKEN,
    OutgoingWebhookRequest,
    StoredCallbackTarget,
    origin_of,
    path_pattern_of,
)
from wheelsched.core.schemas.executor import ClaimedCallback, ExpectedCall
from wheelsched.core.schemas.jobs import SecretHeader
from wheelsched.core.tracebacks import without_frames
from wheelsched.executor.blobs import BlobBody, BlobGone, BlobReadsBusy, BlobStoreDown, ExecutorBlobReader
from wheelsched.executor.connections.address_policy import Network
from wheelsched.executor.connections.connection_limits import BoundedResponseHandler
from wheelsched.executor.connections.connection_sharing import ConnectionSharing
from wheelsched.executor.connections.dialer import CallbackDialer
from wheelsched.executor.connections.dns import DnsResolver
from wheelsched.executor.connections.progress import PROGRESS, HttpRequestProgress
from wheelsched.executor.connections.proxy import OutboundProxy
from wheelsched.executor.connections.server_turns import WAIT_S_MAX, WAIT_SHARE, ServerBusy
from wheelsched.executor.destinations import Destination, destination_of
from wheelsched.executor.exchange import HttpExchanger
from wheelsched.executor.failures import failure_of, refusal_of
from wheelsched.executor.host_secrets import CallbackHostCredentials, CallbackHostSecretCache, CallbackSecretError
from wheelsched.executor.masking import is_success, mask_secrets, secrets_to_mask
from wheelsched.executor.oauth import OAuthTokenCache, TokenKey
from wheelsched.executor.oauth_clients import OAuthClient
from wheelsched.executor.oauth_responses import TOKEN_REQUEST_S, TOKEN_RESPONSE_BYTES_MAX
from wheelsched.executor.oauth_rules import CallBegins, ReceiverResponded
from wheelsched.executor.outcomes import CallbackHttpResponse, CallbackTransportFailure
from wheelsched.executor.request_headers import build_headers
from wheelsched.webhooks import Signer

_NULL_HINT: Final = "the body was null because the job has no payload, and some JSON parsers reject that; try the payload {}"
_PROXY_HINT: Final = "executor.proxy rejected this node; check executor.proxy_auth_file"
_OAUTH_401_HINT: Final = (
    "it rejected the OAuth token or the signature; if this continues, check the receiver's signing secret, "
    "or send each node SIGHUP to replace the token"
)
_OAUTH_403_HINT: Final = "if the OAuth client lacks a permission, grant it, and send each node SIGHUP to replace the old token"
_REVOKED_BY_RENEWAL: Final = CallbackTransportFailure("token", f"{NO_TOKEN}: the old one got 401 while it was being renewed", 401)


class CallbackSender:
    """The HTTP client for callbacks and sinks. It is an async context manager, and must be used on the event loop that entered it.

    `allowed` lists the non-public networks that may be called.
    `connections_max` limits open connections, including idle keep-alive ones.
    """

    def __init__(
        self,
        *,
        allowed: Sequence[Network],
        hosts: CallbackHostSecretCache,
        names: DnsResolver,
        blobs: ExecutorBlobReader | None = None,
        proxy: str = "",
        no_proxy: Sequence[str] = (),
        proxy_auth_file: str = "",
        version: str = "",
        connections_max: int = 4_000,
        wall_s: Callable[[], float] = time.time,
    ) -> None:
        self._dialer = CallbackDialer(allowed, names, connections_max)
        self._may_be_called = self._dialer.may_be_called
        self._hosts = hosts
        self._names = names
        self._blobs = blobs
        self._proxy = OutboundProxy(proxy, no_proxy, proxy_auth_file)
        self._agent = f"wheelsched/{version}" if version else "wheelsched"
        self._wall_s = wall_s
        self._sharing = ConnectionSharing()

    async def __aenter__(self) -> Self:
        self._http = HttpExchanger(self._dialer, self._proxy)
        self.pool = self._http.pool
        self._tokens = OAuthTokenCache(self._request_token)
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self._tokens.close()
        await self._http.close()
        self._names.close()
        if self._blobs is not None:
            await self._blobs.close()

    def reload(self) -> None:
        """Make the next calls read their secret files again, and get new OAuth tokens."""
        self._hosts.forget()
        self._tokens.renew_all()

    def key_ahead(self, call: ExpectedCall) -> ConnectionKey | None:
        """Return the pool's key for the connection that a call will need, or None if none may be opened ahead."""
        request = self._request_ahead(call)
        return None if request is None else request.connection_key

    def _request_ahead(self, call: ExpectedCall) -> aiohttp.ClientRequest | None:
        request = self._reusable(call.tenant, call.url) if call.may_connect else None
        return request if request is not None and self.pool.habits.may_stay_open(request.connection_key) else None

    def _reusable(self, tenant: str, url: str) -> aiohttp.ClientRequest | None:
        """Return a request that describes a call's connection, if that uses TLS and can be reused."""
        place = destination_of(url)
        if place.url.scheme != "https" or (place.address and not self._may_be_called(place.address)):
            return None
        if (host := self._hosts.get(tenant, place.host)).fault:
            return None
        request = self._http.describe_connection(place, host.tls)
        return request if self.pool.habits.keeps_alive(request.connection_key) else None

    async def connect_ahead(self, call: ExpectedCall, timeout_s: float) -> BoundedResponseHandler | None:
        """Open a connection under the same rules as the call itself, or only resolve its host if `key_ahead` forbids that.

        Return the connection, which is in the pool, or None. Errors are left for the call to find and report.
        """
        PROGRESS.set(HttpRequestProgress(call.tenant))
        try:
            async with asyncio.timeout(timeout_s):
                if (request := self._request_ahead(call)) is not None:
                    return await self._http.open_ahead(request)
                if not (place := destination_of(call.url)).address and self._proxy.url_for(place) is None:
                    await self._names.addresses(call.tenant, place.host)
        except Exception as error:
            without_frames(error)
        return None

    async def _wait_to_share(self, job: ClaimedCallback, host: tuple[str, URL], progress: HttpRequestProgress) -> None:
        request = self._reusable(job.tenant, job.target.url)
        if request is not None and not self.pool.has_idle(request.connection_key):
            progress.is_waiting_to_share = True
            await self._sharing.wait(host)
            progress.is_waiting_to_share = False

    async def call(
        self, job: OutgoingWebhookRequest, progress: HttpRequestProgress | None = None
    ) -> CallbackHttpResponse | CallbackTransportFailure:
        """Send the request within the job's `timeout_s`. Every failure is returned as `CallbackTransportFailure`; only `CancelledError`,
        `BlobReadsBusy`, `BlobStoreDown` and `ServerBusy` are raised. A caller that needs to know how far the request has got passes
        its own `progress`.
        """
        progress = progress or HttpRequestProgress(job.tenant)
        PROGRESS.set(progress)
        if isinstance(job, ClaimedCallback):
            progress.yields_turn, progress.turn_wait_s = job.may_wait, min(job.timeout_s * WAIT_SHARE, WAIT_S_MAX)
        try:
            host = job.tenant, destination_of(job.target.url).origin
            if isinstance(job, ClaimedCallback) and job.may_wait and self._sharing.is_worth_waiting(host):
                await self._wait_to_share(job, host, progress)  # the receiver still gets the whole of `timeout_s`
            self._sharing.begin(host)
            try:
                async with asyncio.timeout(job.timeout_s):
                    result = await self._call(job, progress)
            finally:
                progress.has_ended = True
                progress.end_turn()
                self._sharing.end(host)
        except (BlobReadsBusy, ServerBusy):
            raise
        except Exception as error:
            if progress.is_signing_blob and not isinstance(error, BlobGone):
                without_frames(error)
                raise BlobStoreDown from None
            result = failure_of(error, progress, job.timeout_s, job)
            without_frames(error)
        is_safe = is_success(result) and not (progress.token or progress.secret_headers or self._proxy.password)
        return result if is_safe else self._mask(result, progress, job.target)

    async def _call(self, job: OutgoingWebhookRequest, progress: HttpRequestProgress) -> CallbackHttpResponse | CallbackTransportFailure:
        place = destination_of(job.target.url)
        if place.address and not self._may_be_called(place.address):
            return refusal_of(place.address)  # with a proxy, this is the only address check
        host = self._credentials(job.tenant, place) if place.url.scheme == "https" else None
        now_s = self._wall_s()
        if host is not None and host.oauth_clients:
            await self._wait_token(job, place, host, progress)
        headers = build_headers(job, host, progress.token, self._agent, now_s)
        if host is not None and host.values:
            progress.secret_headers = [
                (name, headers[name]) for name, value in job.target.headers.items() if isinstance(value, SecretHeader)
            ]
        signer = Signer(idempotency_key=job.idempotency_key, at_s=int(now_s), secrets=job.signing_secrets)
        body = None if job.target.method in METHODS_WITHOUT_BODY else await self._signed_body(job, signer, progress)
        progress.blob = body if isinstance(body, BlobBody) else None
        headers.update(signer.headers())
        response = await self._http.send(job.target.method, place, headers, body, None if host is None else host.tls)
        if progress.token and response.status is not None:
            judged = self._judge_token(job, place, progress, response.status)
            if judged.blames_renewal and isinstance(job, ClaimedCallback):
                return _REVOKED_BY_RENEWAL
        if isinstance(response, CallbackHttpResponse) and response.status >= 400:
            return self._explain(response, job, host, body)
        return response

    def _credentials(self, tenant: str, place: Destination) -> CallbackHostCredentials:
        if (host := self._hosts.get(tenant, place.host)).fault:
            raise CallbackSecretError(host.fault)
        return host

    async def _wait_token(
        self, job: OutgoingWebhookRequest, place: Destination, host: CallbackHostCredentials, progress: HttpRequestProgress
    ) -> None:
        """Set `progress.token` if the request's Authorization header names an OAuth client."""
        name = job.target.authorization_secret
        if isinstance(client := host.oauth_clients.get(name), OAuthClient):
            key = job.tenant, place.host, name
            call = CallBegins(_route_of(job), isinstance(job, ClaimedCallback) and job.is_last_attempt)
            may_overtake = not (isinstance(job, ClaimedCallback) and job.count_every_response)
            progress.is_waiting_for_token = True
            progress.token = await self._tokens.get(key, client, job.timeout_s, call, may_overtake=may_overtake)
            progress.overtook_renewal = may_overtake and self._tokens.is_renewing(key)
            progress.is_waiting_for_token = False

    def _judge_token(
        self, job: OutgoingWebhookRequest, place: Destination, progress: HttpRequestProgress, status: int
    ) -> ReceiverResponded:
        retries_403 = 403 in job.target.retry_on or not isinstance(job, ClaimedCallback)  # a sink retries every status
        key = job.tenant, place.host, job.target.authorization_secret
        response = ReceiverResponded(progress.token, _route_of(job), status, retries_403, progress.overtook_renewal)
        self._tokens.on_response(key, response)
        return response

    def fetch_token_ahead(self, key: TokenKey, needed_in_s: float) -> None:
        """Start to get the token that a call will need, if its secret names an OAuth client."""
        tenant, host, name = key
        if isinstance(client := self._hosts.get(tenant, host).oauth_clients.get(name), OAuthClient):
            self._tokens.fetch_ahead(key, client, needed_in_s)

    async def _request_token(self, tenant: str, client: OAuthClient) -> CallbackHttpResponse | CallbackTransportFailure:
        """Send a token request. It is unsigned, but connects under the same rules as a callback."""
        PROGRESS.set(progress := HttpRequestProgress(tenant, kept_bytes_max=TOKEN_RESPONSE_BYTES_MAX))
        try:
            place = destination_of(client.token_url)
            if place.address and not self._may_be_called(place.address):
                return refusal_of(place.address)
            headers = CIMultiDict({"User-Agent": self._agent, **client.request_headers()})
            async with asyncio.timeout(TOKEN_REQUEST_S):
                return await self._http.send("POST", place, headers, client.request_body(), self._credentials(tenant, place).tls)
        except Exception as error:
            failure = failure_of(error, progress, TOKEN_REQUEST_S)
            without_frames(error)
            return self._mask(failure, progress)

    def _mask(
        self,
        result: CallbackHttpResponse | CallbackTransportFailure,
        progress: HttpRequestProgress,
        target: StoredCallbackTarget | None = None,
    ) -> CallbackHttpResponse | CallbackTransportFailure:
        # The bare password may be an ordinary word, so it is left alone in what a receiver wrote.
        is_from_proxy = result.is_unsent if isinstance(result, CallbackTransportFailure) else result.hint == _PROXY_HINT
        secrets = secrets_to_mask(progress.secret_headers, target, result)
        return mask_secrets(
            result, progress.token, *secrets, self._proxy.encoded_credentials, self._proxy.password if is_from_proxy else ""
        )

    def _explain(
        self, response: CallbackHttpResponse, job: OutgoingWebhookRequest, host: CallbackHostCredentials | None, body: object
    ) -> CallbackHttpResponse:
        """Add what the sender knows about the cause of a rejection. `host` and `body` are those that the request was sent with."""
        place = destination_of(job.target.url)
        if response.status == 400 and body == b"null" and not isinstance(job.target.body, str):
            return replace(response, hint=_NULL_HINT)
        if response.status == 407 and self._proxy.url_for(place) is not None and place.url.scheme == "http":
            # The proxy may only be relaying the handler's response, so this uses an attempt. For https, the CONNECT fails instead.
            return replace(response, hint=_PROXY_HINT, is_retryable=True)
        if response.status == 403 and host is not None and job.target.authorization_secret in host.oauth_clients:
            return replace(response, hint=_OAUTH_403_HINT)
        if response.status == 401 and host is not None:
            if job.target.authorization_secret in host.oauth_clients:
                return replace(response, hint=_OAUTH_401_HINT, is_retryable=True)
            names = [value.secret for value in job.target.headers.values() if isinstance(value, SecretHeader)]
            current = self._hosts.reread(job.tenant, place.host) if names else host
            if any(current.values.get(name) != host.values[name] for name in names):
                return replace(response, hint="a secret in the request has changed since it was read", is_retryable=True)
        return response

    async def _signed_body(self, job: OutgoingWebhookRequest, signer: Signer, progress: HttpRequestProgress) -> bytes | BlobBody:
        if job.payload_ref is None:
            signer.update(body := job.target.body.encode() if isinstance(job.target.body, str) else bytes(job.payload))
            return body

        assert self._blobs is not None
        progress.is_signing_blob = True
        size = await self._blobs.read_to_sign(job.tenant, job.payload_ref, signer.update, timeout_s=job.timeout_s)
        progress.is_signing_blob = False
        return BlobBody(partial(self._blobs.upload, job.tenant, job.payload_ref, origin_of(job.target.url).name), size)


def _route_of(job: OutgoingWebhookRequest) -> str:
    return origin_of(job.target.url).name + path_pattern_of(job.target.url)
