"""Read files that people write, however their editor or shell saved them.

`decode` turns bytes into text. It never fails on a byte that is not UTF-8, because such a byte is harmless in a comment. The byte
becomes a lone surrogate instead, and the caller passes the parts that it uses to `check_encoding`. `core/json_documents.py` and
`core/yaml_documents.py` parse that text.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import IO, Final

MIB: Final = 1024 * 1024
FILE_BYTES_MAX: Final = 256 * MIB
SMALL_FILE_BYTES_MAX: Final = 16 * MIB  # settings, tokens and secrets

STRAY_BYTE: Final = re.compile("[\udc80-\udcff]")
_MARKS_AT_LINE_START: Final = re.compile("^\ufeff+", re.MULTILINE)


class TextFileReadError(ValueError):
    """A file cannot be read. `line` and `column` count from 1, and are None if the problem concerns the whole file."""

    def __init__(self, what: str, remedy: str = "", *, line: int | None = None, column: int | None = None) -> None:
        self.what, self.remedy, self.line, self.column = what, remedy, line, column
        super().__init__(f"{self.place}: {self.message}" if line else self.message)

    @property
    def place(self) -> str:
        if self.line is None:
            return "the file"
        return f"line {self.line}" + (f", column {self.column}" if self.column else "")

    @property
    def message(self) -> str:
        """The problem and its remedy, without the line and column."""
        return f"{self.what}; {self.remedy}" if self.remedy else self.what


def read_bytes(source: str | Path | IO[bytes], *, bytes_max: int = FILE_BYTES_MAX) -> bytes:
    """Return the content of a file or stream. Raise `OSError` if it cannot be read, and `TextFileReadError` if it is too large."""
    if isinstance(source, str | Path):
        with Path(source).open("rb") as file:
            return read_bytes(file, bytes_max=bytes_max)
    chunks, size = [], 0
    while chunk := source.read(MIB):
        size += len(chunk)
        if size > bytes_max:
            raise TextFileReadError(f"it is larger than the limit of {bytes_max // MIB} MiB", "check the path, or split the file")
        chunks.append(chunk)
    return b"".join(chunks)


def read_text(source: str | Path | IO[bytes], *, bytes_max: int = FILE_BYTES_MAX) -> str:
    """Read a file or stream in UTF-8, UTF-16 or UTF-32, and return its text with LF line ends and no byte order marks.

    Raise `OSError` if it cannot be read. Raise `TextFileReadError` if it is too large, or is damaged UTF-16 or UTF-32.
    """
    return decode(read_bytes(source, bytes_max=bytes_max))


def encoding_of(start: bytes) -> str:
    """Return the encoding of a file, given at least its first four bytes."""
    return json.detect_encoding(start).removesuffix("-sig")  # `normalise` removes the mark of UTF-8.


def decode(data: bytes) -> str:
    """Return the normalised text of UTF-8, UTF-16 or UTF-32 data. Raise `TextFileReadError` if UTF-16 or UTF-32 data is damaged."""
    encoding = encoding_of(data)
    try:
        return normalise(data.decode(encoding, "surrogateescape" if encoding == "utf-8" else "strict"))
    except UnicodeDecodeError as error:
        line = data[: error.start].decode(encoding).count("\n") + 1
        raise TextFileReadError(f"the file starts as {encoding.upper()} but does not continue so", "save it as UTF-8", line=line) from None


def normalise(text: str) -> str:
    """Convert line ends to LF and remove byte order marks, including those that `cat` leaves between concatenated files.

    A CR that is not followed by LF counts as a line end only if the text has no LF at all. Otherwise it may be data, so it is kept.
    """
    if "\r" in text:
        text = "\n".join(line.rstrip("\r") for line in text.split("\n")) if "\n" in text else text.replace("\r", "\n")
    return _MARKS_AT_LINE_START.sub("", text) if "\ufeff" in text else text


def check_encoding(text: str, *, line: int = 1) -> None:
    """Raise `TextFileReadError` if `text`, which starts on `line`, came from bytes that are not UTF-8."""
    if not text.isascii() and (found := STRAY_BYTE.search(text)):
        byte = ord(found[0]) - 0xDC00
        raise TextFileReadError(f"byte 0x{byte:02X} is not UTF-8", "save the file as UTF-8", line=line + text.count("\n", 0, found.start()))
