"""Parses the file that describes an OAuth 2.0 client, and builds its token request (RFC 6749, sections 2.3.1 and 4.4.2)."""

from __future__ import annotations

from base64 import b64encode
from typing import Final
from urllib.parse import quote, urlencode

import msgspec

from wheelsched.core.schemas.callbacks import origin_of

CLIENT_FILE_BYTES_MAX: Final = 16 * 1024
_BASIC: Final = "client_secret_basic"
_POST: Final = "client_secret_post"


class OAuthClient(msgspec.Struct, frozen=True):
    """The contents of `oauth2/NAME.json` in a host's directory."""

    token_url: str
    client_id: str
    client_secret: str
    params: dict[str, str] = {}
    auth_method: str = _BASIC

    def __repr__(self) -> str:
        return f"OAuthClient({self.client_id!r})"

    def request_headers(self) -> dict[str, str]:
        headers = {"Content-Type": "application/x-www-form-urlencoded", "Accept": "application/json", "Accept-Encoding": "identity"}
        if self.auth_method == _BASIC:
            # A space becomes %20, which even a server that does not decode a plus sign understands.
            credentials = f"{quote(self.client_id, safe='')}:{quote(self.client_secret, safe='')}"
            headers["Authorization"] = f"Basic {b64encode(credentials.encode()).decode()}"
        return headers

    def request_body(self) -> bytes:
        form = {"grant_type": "client_credentials", **self.params}
        if self.auth_method == _POST:
            form |= {"client_id": self.client_id, "client_secret": self.client_secret}
        return urlencode(form).encode()


def parse_client(data: bytes) -> OAuthClient:
    """Parse a client's file. Raise a `ValueError` that quotes nothing from it, because the message is stored with jobs."""
    if len(data) > CLIENT_FILE_BYTES_MAX:
        raise ValueError(f"it has more than {CLIENT_FILE_BYTES_MAX:,} bytes")
    try:
        document = msgspec.json.decode(data.decode("utf-8-sig"))
    except UnicodeError:
        raise ValueError("it is not UTF-8; save it in that encoding") from None
    except (msgspec.DecodeError, RecursionError):
        raise ValueError("it is not valid JSON; check its quotes and commas") from None
    _check_fields(document)
    client = OAuthClient(**document)
    if not _is_https_url(client.token_url):
        raise ValueError("token_url must be an https URL without a user name, password or fragment")
    if client.params.keys() & {"grant_type", "client_secret"}:
        raise ValueError(f"params must not include grant_type or client_secret; to send the secret in the form, set auth_method to {_POST}")
    if client.auth_method not in (_BASIC, _POST):
        raise ValueError(f"auth_method must be {_BASIC} or {_POST}")
    return client


def _check_fields(document: object) -> None:
    if not isinstance(document, dict):
        raise ValueError("it must be a JSON object with token_url, client_id and client_secret")
    for name in ("token_url", "client_id", "client_secret"):
        if name not in document:
            raise ValueError(f"{name} is missing")
        if not isinstance(document[name], str):
            raise ValueError(f"{name} must be a string")
    if document.keys() - OAuthClient.__struct_fields__:
        raise ValueError("it has an unknown field; put form fields such as scope and audience in params")
    params = document.get("params", {})
    if not isinstance(params, dict) or not all(isinstance(value, str) for value in params.values()):
        raise ValueError('params must be an object of strings, such as {"scope": "read write"}')


def _is_https_url(text: str) -> bool:
    try:
        return origin_of(text).name.startswith("https:")
    except ValueError:
        return False
