"""HTTP callback targets: their validation, their stored form, and the models of the target and signing endpoints.

URLs are parsed with one strict pattern, and anything that it does not match is rejected. Signing secrets and secret headers are chosen by
host, so no later parser may find a different host in the same URL.
"""

from __future__ import annotations

import ipaddress
import re
from functools import lru_cache
from typing import Annotated, Final, NamedTuple
from urllib.parse import quote

import msgspec
from msgspec import UNSET, Meta, UnsetType

from wheelsched.core import limits
from wheelsched.core.schemas.base import Instant, RequestModel, ResponseModel, given
from wheelsched.core.schemas.enums import MethodName, TargetStateName
from wheelsched.core.schemas.jobs import HttpTarget, SecretHeader
from wheelsched.core.schemas.problem import Fault, invalid
from wheelsched.core.schemas.strict_json import encode, escape_pointer, shown
from wheelsched.core.target_secrets import MASK, PATH_MASK, masked_target_url

# RFC 3986, except that a user, password, fragment or empty port is rejected. An IPv6 zone id (RFC 6874) is accepted here, so that the
# failed attempt can explain why such an address is not allowed.
_URL: Final = re.compile(
    r"(?P<scheme>[Hh][Tt][Tt][Pp][Ss]?)://(?P<host>[A-Za-z0-9_][A-Za-z0-9._-]*|\[[0-9A-Fa-f:.]+(?:%25[A-Za-z0-9._~-]+)?\])"
    r"(?::(?P<port>[0-9]{1,5}))?(?P<path>/[^?#\\]*)?(?:\?[^#\\]*)?\Z"
)
_HOST: Final = re.compile(r"(?:[A-Za-z0-9_][A-Za-z0-9._-]*|\[?[0-9A-Fa-f:.]+\]?)\Z")
_VISIBLE: Final = re.compile(r"[!-~]+\Z")
_PORTS: Final = {"http": 80, "https": 443}
_PORT_MAX: Final = 65_535

NO_TOKEN: Final = "cannot get an OAuth token"  # how every error of the type `token` begins
METHODS_WITHOUT_BODY: Final = frozenset({"GET", "DELETE"})

_TOKEN: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+\Z")  # RFC 9110, 5.6.2
_VALUE: Final = re.compile(r"[ -~]*\Z")
_SECRET: Final = re.compile(limits.NAME_PATTERN + r"\Z")
# A target may not set these headers, because the HTTP client or the scheduler sets them.
_REFUSED: Final = frozenset(
    {
        "host",
        "content-length",
        "transfer-encoding",
        "connection",
        "upgrade",
        "te",
        "trailer",
        "expect",
        "idempotency-key",
        "traceparent",
        "tracestate",
    }
)
_REFUSED_PREFIXES: Final = ("webhook-", "wheelsched-")
_USER_INFO: Final = re.compile(r"(?<=://)[^/?]*@")
_MASK_ADVICE: Final = "which responses show in place of a secret; send the real value, which the operate scope can read"
_IS_MASK: Final = f'is "{MASK}", {_MASK_ADVICE}'
_ENCODED_PATH_MASK: Final = quote(PATH_MASK)  # as a client's URL parser may send it
_ID_OR_QUERY: Final = re.compile(r"\?.*|(?<=/)(?!v[0-9]+/)[^/?0-9]*[0-9][^/?]*")


class CallbackUrlOrigin(NamedTuple):
    """The normalised origin of a URL, which identifies a callback target.

    `name` is `scheme://host:port`, always with the port. `host` is in lower case, and an IPv6 address has no brackets.
    """

    name: str
    host: str


class StoredCallbackTarget(msgspec.Struct, frozen=True, gc=False):
    """An HTTP target as it is stored, in JSON, in a job's row and passed to the executor. The timeout is stored with the job."""

    url: str
    method: MethodName = "POST"
    headers: dict[str, str | SecretHeader] = {}
    retry_on: list[int] = []
    body: str | UnsetType = UNSET  # sent instead of the payload; left out of the JSON if there is none

    @property
    def authorization_secret(self) -> str:
        """The name of the secret in the Authorization header, or an empty string."""
        for name, value in self.headers.items():
            if isinstance(value, SecretHeader) and name.lower() == "authorization":
                return value.secret
        return ""


class OutgoingWebhookRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that the executor needs to send one signed HTTP request: a job's callback, or a batch of events for a sink."""

    tenant: str
    target: StoredCallbackTarget
    timeout_s: float
    idempotency_key: str
    signing_secrets: tuple[str, ...]
    payload: msgspec.Raw = msgspec.Raw(b"null")
    payload_ref: str | None = None


_decode = msgspec.json.Decoder(StoredCallbackTarget).decode


_decode_cached = lru_cache(maxsize=4_096)(_decode)


def decode_target(row: bytes) -> StoredCallbackTarget:
    return _decode_cached(row) if len(row) <= limits.CACHED_TARGET_BYTES_MAX else _decode(row)


def has_body(row: bytes) -> bool:
    """Return whether a job's HTTP target sets `body`, a text to send instead of the payload.

    `row` is the target as it is stored. It is empty for a job without an HTTP target.
    """
    return bool(row) and decode_target(row).body is not UNSET


def omits_payload(row: bytes) -> bool:
    """Return whether a job's stored HTTP target would not send its payload, because of its `body` or its method."""
    return bool(row) and ((target := decode_target(row)).body is not UNSET or target.method in METHODS_WITHOUT_BODY)


def check_payload_allowed(row: bytes, payload: bytes | None) -> None:
    """Raise `InvalidRequest` if a job is given a payload that its HTTP target would not send.

    `row` is the target as it is stored. `payload` is None if none was given, and empty if a `payload_ref` was given. A payload of JSON
    `null` is accepted, because the API reports `null` as the payload of a job whose target has a body.
    """
    if payload not in (None, b"null") and omits_payload(row):
        field = "payload" if payload else "payload_ref"
        if (method := decode_target(row).method) in METHODS_WITHOUT_BODY:
            remedy = "put the data in the URL, or use POST, PUT or PATCH"
            raise invalid(f"/{field}", f"a {method} callback has no body, so its {field} would not be sent; {remedy}")
        raise invalid(f"/{field}", f"{field} cannot be combined with target.body, which is sent instead of it; use only one of them")


@lru_cache(maxsize=4_096)
def origin_of(url: str) -> CallbackUrlOrigin:
    """Return the origin of a target URL. Raise `ValueError` with the reason if the URL is not allowed."""
    if PATH_MASK in url or _ENCODED_PATH_MASK in url:
        raise ValueError(f'has "{PATH_MASK}", {_MASK_ADVICE}')
    if _VISIBLE.match(url) is None:
        raise ValueError("contains a character that is not visible ASCII; percent-encode it, and write a host name in its xn-- form")
    found = _URL.match(url)
    if found is None:
        raise ValueError(_fault_of(url))
    scheme, host = found["scheme"].lower(), found["host"].lower()
    port = _PORTS[scheme] if found["port"] is None else int(found["port"])
    if not 1 <= port <= _PORT_MAX:
        raise ValueError(f"has port {port}; the port must be 1 to {_PORT_MAX}")
    if host[0] != "[":
        return CallbackUrlOrigin(f"{scheme}://{host}:{port}", host)
    address, percent, zone = host[1:-1].partition("%25")
    try:
        host = ipaddress.IPv6Address(address).compressed + (f"%{zone}" if percent else "")
    except ValueError:
        raise ValueError(f"has an invalid IPv6 address, {shown(address)}") from None
    return CallbackUrlOrigin(f"{scheme}://[{host}]:{port}", host)


def path_pattern_of(url: str) -> str:
    """Return a URL's path without its query, and without the segments that look like ids because they have digits."""
    return _ID_OR_QUERY.sub("", "/" + url.partition("://")[2].partition("/")[2])


def path_of(url: str) -> str:
    """Return the path of a valid target URL as it is written, which may be empty."""
    found = _URL.match(url)
    assert found is not None
    return found["path"] or ""


def host_of(text: str) -> str:
    """Return a bare host name or IP address in lower case, without IPv6 brackets. Raise `ValueError` with the reason if it is invalid."""
    if _HOST.match(text) is None or text.count(":") == 1:
        raise ValueError("is not a host name; omit the scheme, port and path, like api.example.com")
    return origin_of(f"http://[{text.strip('[]')}]/" if ":" in text else f"http://{text}/").host


def _fault_of(url: str) -> str:
    """Return an error message that explains why a callback URL is malformed."""
    scheme, separator, rest = url.partition("://")
    if not separator or scheme.lower() not in _PORTS:
        return "is not an absolute URL; it must start with http:// or https://"
    if "#" in url:
        return "has a fragment, which is never sent; remove it"
    if "\\" in url:
        return "contains a backslash; encode it as %5C"
    authority = re.split(r"[/?]", rest, maxsplit=1)[0]
    if "@" in authority:
        return "contains a user name or password; send credentials in a header that references a secret"
    return f"has an invalid host or port, {shown(authority)}"


def store_target(target: HttpTarget, timeout_s: float | UnsetType, faults: list[Fault]) -> tuple[bytes, float]:
    """Validate a target, and return its stored form and its timeout in seconds.

    `timeout_s` is the job's own timeout. Validation errors are appended to `faults`.
    """
    stored = StoredCallbackTarget(
        target.url, given(target.method, "POST"), given(target.headers, {}), given(target.retry_on, []), target.body
    )
    if stored.body is not UNSET and stored.method in METHODS_WITHOUT_BODY:
        faults.append({"pointer": "/target/body", "detail": f"a {stored.method} callback sends no body; use POST, PUT or PATCH"})
    check_target(stored, faults, "target.")
    return encode(stored), _timeout_s(target.timeout_s, timeout_s, faults)


def _timeout_s(own: float | UnsetType, job: float | UnsetType, faults: list[Fault]) -> float:
    if not isinstance(own, UnsetType) and not isinstance(job, UnsetType) and own != job:
        detail = f"timeout_s {job:g} conflicts with target.timeout_s {own:g}; send only one of them"
        faults += ({"pointer": "/target/timeout_s", "detail": detail}, {"pointer": "/timeout_s", "detail": detail})
    return given(own, given(job, limits.CALL_TIMEOUT_S_DEFAULT))


def check_target(target: StoredCallbackTarget, faults: list[Fault], within: str) -> None:
    """Append the errors in a target's URL and headers to `faults`. `within` is the prefix of their field names, such as `target.`."""
    pointer = "/" + within.replace(".", "/")
    try:
        origin_of(target.url)
    except ValueError as error:
        faults.append({"pointer": f"{pointer}url", "detail": f"{within}url {shown(_without_credentials(target.url))} {error}"})
    if target.url.partition("?")[2] == MASK:
        faults.append({"pointer": f"{pointer}url", "detail": f"the query of {within}url {_IS_MASK}"})
    seen: set[str] = set()
    size = 0
    for name, value in target.headers.items():
        size += len(name) + (len(value) if isinstance(value, str) else 0)
        fault = fault_of_header(name, value, seen)
        if not fault and isinstance(value, SecretHeader) and target.url.lower().startswith("http:"):
            fault = "has a secret, which is sent only over https; use an https URL"
        if fault:
            faults.append({"pointer": f"{pointer}headers/{escape_pointer(name)}", "detail": f"the header {shown(name)} {fault}"})
        seen.add(name.lower())
    if size > limits.TARGET_HEADERS_BYTES_MAX:
        detail = f"{within}headers have {size} bytes, but the limit is {limits.TARGET_HEADERS_BYTES_MAX}; send the rest in the payload"
        faults.append({"pointer": f"{pointer}headers", "detail": detail})


def _without_credentials(url: str) -> str:
    """Return an invalid URL as an error may quote it. The caller is likely to log that error."""
    return masked_target_url(_USER_INFO.sub(f"{MASK}@", url))


def fault_of_header(name: str, value: str | SecretHeader, seen: set[str]) -> str:
    """Return what is wrong with a header, or an empty string. `seen` has the names of the earlier headers, in lower case."""
    return _fault_of_name(name, seen) or _fault_of_value(value)


def _fault_of_name(name: str, seen: set[str]) -> str:
    lower = name.lower()
    if _TOKEN.match(name) is None:
        return "has an invalid name"
    if lower in seen:
        return "is given more than once; header names are case-insensitive"
    if lower in _REFUSED or lower.startswith(_REFUSED_PREFIXES):
        return "is set by the scheduler; remove it"
    return ""


def _fault_of_value(value: str | SecretHeader) -> str:
    if isinstance(value, SecretHeader):
        if _SECRET.match(value.secret) is None or value.secret.endswith(".pem"):
            return (
                f"references the invalid secret name {shown(value.secret)}; use 1 to 128 characters from A-Z a-z 0-9 . _ -, starting "
                "with a letter or digit and not ending in .pem"
            )
        return ""
    if value == MASK:
        return _IS_MASK
    return "" if _VALUE.match(value) else "has a value with a character other than visible ASCII or a space"


class TargetReset(RequestModel, kw_only=True):
    target: Annotated[str, Meta(description="`scheme://host:port`, as in `GET /v1/targets`. A full URL also works.")]


class SigningRotation(RequestModel, kw_only=True):
    """How long requests are signed with both the old and the new secrets."""

    overlap_s: (
        Annotated[float, Meta(ge=0, le=limits.OVERLAP_S_MAX, extra_json_schema={"default": limits.OVERLAP_S_DEFAULT})] | UnsetType
    ) = UNSET


class FailingUrl(ResponseModel, kw_only=True):
    """A URL whose latest call has failed. Its query and the long segments of its path are hidden without the `operate` scope."""

    url: str
    failures: int
    last_failed_at: Instant


class TargetInfo(ResponseModel, kw_only=True):
    """The health of a callback target, combined across all nodes. `failures` counts consecutive failures, even those that leave the breaker
    closed, such as a 404. `waiting` counts the due jobs that are waiting for this target. `unreachable_from` names the nodes that cannot
    connect to it although others can, if there are any.
    """

    target: str
    state: TargetStateName
    in_flight: int
    waiting: int
    failures: int
    last_error: str | None
    last_error_at: Instant | UnsetType = UNSET
    next_probe_at: Instant | None
    unreachable_from: list[str] | UnsetType = UNSET
    failing_urls: Annotated[list[FailingUrl], Meta(description="Up to ten, those with the most failures first.")] | UnsetType = UNSET


class TargetPage(ResponseModel, kw_only=True):
    targets: list[TargetInfo]
    next_cursor: str | None


class SigningSecret(ResponseModel, kw_only=True):
    secret: str
    created_at: Instant
    expires_at: Instant | None


class SigningSecrets(ResponseModel, kw_only=True):
    """A host's signing secrets, newest first."""

    secrets: list[SigningSecret]


class SigningRotated(ResponseModel, kw_only=True):
    created_at: Instant
    expires_at: Instant | None
