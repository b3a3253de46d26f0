"""Tokens that callers show, and files of them: one a line, so that a new one can stand beside the old one while callers move."""

from __future__ import annotations

import re
import secrets
from typing import Final

_SECRET_BYTES: Final = 32
_TOKEN: Final = re.compile(rb"[!-~]{32,256}\Z")


def new_token() -> str:
    """256 random bits."""
    return "wst_" + secrets.token_urlsafe(_SECRET_BYTES)


def tokens_of(content: bytes) -> tuple[str, ...]:
    """The tokens of a file, in their order: LF or CRLF, empty lines are skipped. Raises ValueError, which shows none of them, where there
    is no token or a line that is none."""
    tokens = []
    for number, line in enumerate(content.split(b"\n"), 1):
        text = line.removesuffix(b"\r")
        if not text:
            continue
        if _TOKEN.match(text) is None:
            raise ValueError(f"line {number} is not a token; each line must be 32 to 256 visible ASCII characters")
        tokens.append(text.decode())
    if not tokens:
        raise ValueError("it contains no token")
    return tuple(tokens)
