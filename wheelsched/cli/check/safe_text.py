"""Makes users' text, such as errors and logs, safe to send."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

LINE_LENGTH_MAX: Final = 300
_COLOUR: Final = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)")
_TOKEN: Final = re.compile(r"wst_[\w-]{20,}|(?<=Bearer )[\w.~+/=-]{16,}")
# A URL ends at a space, or at the end of a JSON string.
_URL: Final = re.compile(r"[A-Za-z][A-Za-z0-9+]{0,30}://(?:(?!\"[,}\]])\S)*[^\s\"'),.:;]")
_WEB_URL: Final = re.compile(r"https?://([\w.-]+(?::\d+)?)([/?#][^@]*)?")
_LOOKALIKES: Final = str.maketrans({"@": "\N{FULLWIDTH COMMERCIAL AT}", "<": "\N{FULLWIDTH LESS-THAN SIGN}", "`": "'"})


def clean(text: str, secrets: Iterable[str]) -> str:
    """Return one short line without control characters, tokens or URLs. Of a web URL, the host remains."""
    text = re.sub(r"\s", " ", _COLOUR.sub("", text))
    text = "".join(filter(str.isprintable, text))
    text = re.sub(r"\\{1,8}/", "/", text) if re.search(r":\\+/", text) else text  # Some JSON encoders escape a URL's slashes.
    for secret in filter(None, secrets):
        text = text.replace(secret, "(hidden)")
    text = _URL.sub(_host_only, _TOKEN.sub("(hidden)", text))
    return text if len(text) <= LINE_LENGTH_MAX else f"{text[: LINE_LENGTH_MAX - 1]}…"


def inert(text: str) -> str:
    """Break the markup with which chat services mention people, disguise links and embed images."""
    return text.translate(_LOOKALIKES).replace("](", "] (")


def _host_only(url: re.Match[str]) -> str:
    if (web := _WEB_URL.fullmatch(url[0])) is None:
        return "(hidden)"
    return f"{web[1]}/…" if web[2] else web[1]
