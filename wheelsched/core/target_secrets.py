"""The parts of a callback's or sink's target that may be credentials, and how they are hidden.

They are its query, its plain headers, and the long segments of its path, where the webhooks of chat services have theirs. A response shows
`MASK` or `PATH_MASK` in their place. Where a receiver has echoed one, asterisks replace it.
"""

from __future__ import annotations

import html
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, TypeVar
from urllib.parse import quote, unquote, unquote_plus

MASK: Final = "hidden"
# No release accepts a URL that is not ASCII. So no stored path has this mask, and not even an older node stores a copy that has it.
PATH_MASK: Final = "…hidden…"
MASKED_TARGET: Final = "a callback whose path, query or headers are hidden; use a token with the operate scope"

# A secret whose end has been cut off is recognised by this many bytes.
_PREFIX_BYTES: Final = 16
# A shorter value would also match ordinary words and numbers.
_SECRET_LENGTH_MIN: Final = 8
_SECRET_SEGMENT: Final = re.compile(r"[^/]{16,}")
_URL_PARTS: Final = re.compile(r"((?:[^/?]*//)?[^/?]*)([^?]*)\??(.*)", re.DOTALL)
# A response has the values of these headers, such as application/json, without echoing anything.
_DESCRIPTIVE_HEADERS: Final = ("content-", "accept", "cache-control", "user-agent")
_CREDENTIAL_NAME: Final = re.compile(r"key|token|secret|passw|pwd|credential|session|jwt|signature|auth(?!or\b)|\bsig\b|^code$")

Secret = TypeVar("Secret")


def masked_target_url(url: str) -> str:
    """Return a URL with `PATH_MASK` in place of each long segment of its path, and `MASK` in place of its query. It may be invalid."""
    origin, path, query = _split(url)
    return origin + masked_path(path) + (f"?{MASK}" if query else "?" * url.endswith("?"))


def masked_path(path: str) -> str:
    """Return a URL's path with `PATH_MASK` in place of each segment that is long enough to be a credential."""
    return _SECRET_SEGMENT.sub(PATH_MASK, path)


def _split(url: str) -> tuple[str, str, str]:
    parts = _URL_PARTS.match(url)
    assert parts is not None
    return parts[1], parts[2], parts[3]


def masked_headers(headers: Mapping[str, str | Secret]) -> dict[str, str | Secret]:
    """Return headers with `MASK` in place of each plain value. The name of a secret file stays."""
    return {name: MASK if isinstance(value, str) else value for name, value in headers.items()}


def has_mask(target: object) -> bool:
    """Return whether a target, as a response shows it, has a part that was hidden. It may come from a file, and so be malformed."""
    if not isinstance(target, dict):
        return False
    url, headers = str(target.get("url")), target.get("headers")
    return PATH_MASK in url or url.partition("?")[2] == MASK or (isinstance(headers, dict) and MASK in headers.values())


def header_secrets(headers: Iterable[tuple[str, str]]) -> list[str]:
    """Return what a receiver might echo of these headers. It may leave out an authorization's scheme, or repeat a single cookie."""
    values = []
    for name, value in headers:
        values.append(value.strip().split(" ", 1)[-1] if name.lower().endswith("authorization") else value.strip())
        if name.lower() == "cookie":
            values += [cookie.partition("=")[2].strip() for cookie in value.split(";")]
    return [value for value in values if len(value) >= _SECRET_LENGTH_MIN]


def target_secrets(url: str, headers: Mapping[str, object], *, in_success: bool) -> list[str]:
    """Return what to mask in a response, of the target's plain headers, its query and its path. The longest comes first.

    A successful response is a result that programs read, and it often has an id that the URL named. There, the path does not count,
    and a parameter's bare value counts only if the parameter is named like a credential.
    """
    plain = [(name, value) for name, value in headers.items() if isinstance(value, str)]
    secrets = header_secrets(pair for pair in plain if not pair[0].lower().startswith(_DESCRIPTIVE_HEADERS))
    _, path, query = _split(url)
    segments = () if in_success else _SECRET_SEGMENT.findall(path)
    in_url = (*_query_secrets(query, in_success), *segments, *map(unquote, segments))
    secrets += [text for text in in_url if len(text) >= _SECRET_LENGTH_MIN]
    return sorted(dict.fromkeys(secrets), key=len, reverse=True)


def _query_secrets(query: str, in_success: bool) -> Iterator[str]:
    for parameter in query.split("&"):
        name, _, value = parameter.partition("=")
        is_credential = not in_success or _CREDENTIAL_NAME.search(name.lower().replace("_", "-"))
        for text in (parameter, value) if is_credential else (parameter,):
            yield from (text, unquote_plus(text))


def mask_echoes(data: bytes, secrets: Iterable[str], *, may_be_cut: bool) -> bytes:
    """Replace the secrets with asterisks, also where JSON, HTML or a URL has escaped them in a common way. Empty ones are ignored."""
    forms = [form.encode() for secret in secrets if secret for form in _forms_of(secret)]
    for form in forms:
        data = data.replace(form, b"*" * len(form))
    # The rest is masked whether it matches or not. Otherwise someone who can have text echoed could guess the secret byte by byte.
    for form in forms if may_be_cut else ():
        if (start := data.find(form[:_PREFIX_BYTES])) >= 0:
            data = data[:start].ljust(len(data), b"*")
    return data


def _forms_of(secret: str) -> dict[str, None]:
    """Return a secret as it is, as the JSON encoders of PHP, .NET and Gson write it, in HTML, and as part of a URL."""
    in_json = json.dumps(secret)[1:-1]
    escaped = [in_json.replace(*pair) for pair in (("/", r"\/"), ("+", r"\u002B"), ("=", r"\u003d"))]
    return dict.fromkeys([secret, in_json, *escaped, html.escape(secret), quote(secret, safe=""), quote(secret)])
