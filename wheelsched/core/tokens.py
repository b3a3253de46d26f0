"""Generate API tokens and read token files. A file has one token per line, so that old and new tokens can overlap during rotation."""

from __future__ import annotations

import codecs
import re
import secrets
from contextlib import suppress
from typing import Final

from wheelsched.core.text_files import TextFileReadError, decode

_SECRET_BYTES: Final = 32
_TOKEN: Final = re.compile(r"[!-~]{32,256}\Z")


def new_token() -> str:
    """Return a new token with 256 random bits."""
    return "wst_" + secrets.token_urlsafe(_SECRET_BYTES)


def secret_of(content: bytes) -> bytes:
    """Return the secret in a file's `content`, without surrounding whitespace.

    Some editors save text with a byte order mark, or as UTF-16. If the content starts with such a mark and decodes to printable ASCII,
    return that ASCII. Any other content, such as random bytes, is not decoded.
    """
    with suppress(TextFileReadError):
        text = decode(content).strip()
        if content.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) and re.fullmatch(r"[ -~]+", text):
            return text.encode()
    return content.strip()


def tokens_of(content: bytes) -> tuple[str, ...]:
    """Return the API tokens in a token file, which has one per line. Blank lines, comments and surrounding whitespace are ignored.

    Raise `ValueError` if the file has no token, or if any other line is not a valid token. The message never shows a token.
    """
    tokens = []
    for number, line in enumerate(decode(content).split("\n"), 1):
        text = line.strip()
        if _TOKEN.match(text):
            tokens.append(text)
        elif text and not text.startswith("#"):
            odd = re.search(r"[^!-~]", text)
            cause = f"character {odd.start() + 1} is a space or not visible ASCII" if odd else f"it has {len(text)} characters"
            raise ValueError(f"line {number} is not a token; each line must be 32 to 256 visible ASCII characters, but {cause}")
    if not tokens:
        raise ValueError("it contains no token")
    return tuple(tokens)
