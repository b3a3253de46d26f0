"""Describes object storage errors and misconfiguration in one line that is safe to log."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import urlsplit

_CREDENTIALS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION")
_ENDPOINTS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_VISIBLE_ASCII: Final = re.compile(r"[!-~]*")
_CODE: Final = re.compile(r"<Code>([\w.-]{1,100})</Code>")
_USER_INFO: Final = re.compile(r"(?<=://)[^/\s]*@")
_LINE_LENGTH_MAX: Final = 500
# obstore gives the cause of a failed connection only in the debug output after its message. The first match applies.
_CONNECTION_CAUSES: Final = {
    "BadScheme": "plain HTTP is not allowed; use an https:// endpoint, or for S3 set AWS_ALLOW_HTTP=true",
    "dns error": "the host name cannot be resolved",
    "ConnectionRefused": "the connection was refused; check the endpoint's host and port",
    "NetworkUnreachable|HostUnreachable": "there is no route to the host",
    "UnknownIssuer": "the server's certificate is not trusted; set SSL_CERT_FILE to a bundle that includes its CA",
    "NotValidForName": "the server's certificate is for another host name",
    "Expired": "the server's certificate has expired",
    "InvalidCertificate": "the server's certificate is invalid; it must be issued by a separate CA, which SSL_CERT_FILE can name",
    "InvalidContentType": "the server does not use TLS on this port",
    "TimedOut": "the request timed out",
    "ConnectionReset|UnexpectedEof|IncompleteMessage": "the server closed the connection",
}


class ObjectStoreError(Exception):
    """The details of an object storage failure, attached as the cause of the `Unavailable` that `ObjectStore` raises.

    The message is for operators only, because it may name buckets and paths.
    """


def environment_problem(url: str, environment: Mapping[str, str]) -> str:
    """Check the S3 credentials and endpoints in the environment. Return what is wrong, or an empty string if nothing is.

    Only an `s3:` URL is checked, and the text never quotes a variable's value. The check is needed because obstore, the storage client
    library, accepts malformed values and then panics while it signs a request.
    """
    if not url.startswith("s3:"):
        return ""
    for name in (*_CREDENTIALS, *_ENDPOINTS):
        value = environment.get(name, "")
        # The secret key is only hashed, and some servers allow spaces in it.
        if not (value.isprintable() if name == "AWS_SECRET_ACCESS_KEY" else _VISIBLE_ASCII.fullmatch(value)):
            return f"{name} contains a line break, a space or another invalid character; remove it"
    for name in _ENDPOINTS:
        if name in environment and not _is_http_url(environment[name]):
            return f"{name} is not a URL; it must start with https:// or http://"
    return ""


def _is_http_url(text: str) -> bool:
    try:
        parts = urlsplit(text)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False


def describe(error: BaseException, url: str, environment: Mapping[str, str]) -> str:
    """Return the first line of an error from obstore, with the provider's error code or the reason why the connection failed.

    The rest of the response is left out, because S3 echoes the signed request in it, including the session token. So is any user
    name and password in the endpoint's URL.
    """
    text = _USER_INFO.sub("", str(error))
    line = text.partition("\n")[0].partition("<")[0].rstrip(": ")[:_LINE_LENGTH_MAX] or type(error).__name__
    if code := _CODE.search(text):
        line += f": {code[1]}"
    elif cause := _connection_cause(text):
        line += f": {cause}"
    if url.startswith("s3:") and "AWS_PROFILE" in environment and "AWS_ACCESS_KEY_ID" not in environment:
        line += " (AWS_PROFILE and ~/.aws are not read; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY)"
    return line


def _connection_cause(text: str) -> str:
    details = text.partition("HttpError {")[2]  # the URL comes before this, and may contain any word
    return next((cause for pattern, cause in _CONNECTION_CAUSES.items() if re.search(pattern, details)), "")
