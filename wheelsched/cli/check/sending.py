"""Delivers messages with Apprise. The URLs are secrets, and Apprise's logs and exceptions may quote them, so neither is ever shown."""

from __future__ import annotations

import hashlib
import logging
import re
import threading
import time
import warnings
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from wheelsched.cli.shared.errors import USAGE, CommandFailed
from wheelsched.cli.shared.output import print_notice
from wheelsched.core.masking import MaskedText
from wheelsched.core.text_files import MIB, STRAY_BYTE, TextFileReadError, read_text

DESTINATIONS_MAX: Final = 100
MESSAGE_BYTES_MAX: Final = 8_000
SEND_S_MAX: Final = 60.0
_RESPONSE_S_MAX: Final = 30.0  # With Apprise's four seconds, a slow receiver would get the same message from every check.
_DIGEST_ROUNDS: Final = 20_000


class OutgoingNotice(NamedTuple):
    title: str
    body: str
    kind: str  # one of Apprise's notification types


class NoticeDestination:
    """One line of `--notify-file`. A bad line is a destination that always fails, so its backlog waits for the correction."""

    def __init__(self, line_number: int, url: str) -> None:
        apprise = _import_apprise()
        self.url = MaskedText(url)
        scheme = re.match(r"[a-z0-9]{1,20}://", url)
        self.label = f"line {line_number} ({scheme[0] if scheme else 'no scheme'}) of --notify-file"
        # Apprise's own timeout would leave a thread that keeps the process from exiting.
        # A redirect, such as to a login page, would turn the POST into a GET whose 200 passes for a delivery.
        asset = apprise.AppriseAsset(app_id="wheelsched", app_desc="wheelsched", async_mode=False, service_timeout=0, http_redirects=False)
        self._sender = apprise.Apprise(asset=asset)
        self._bytes_max = MESSAGE_BYTES_MAX
        self.is_valid = False
        with suppress(Exception):
            if not STRAY_BYTE.search(url) and (service := apprise.Apprise.instantiate(url, asset=asset)) is not None:
                self._bytes_max = min(service.body_maxlen or MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX)
                if not re.search(r"[?&;]rto=", url, re.IGNORECASE):
                    service.socket_read_timeout = max(service.socket_read_timeout, _RESPONSE_S_MAX)
                self.is_valid = self._sender.add(service)

    def identity(self, salt: bytes) -> str:
        """Return a name for the state file that survives moving the line, and against which guesses are costly to test."""
        return hashlib.pbkdf2_hmac("sha256", self.url.encode(errors="replace"), salt, _DIGEST_ROUNDS, dklen=6).hex()

    def body_bytes_max(self, title: str) -> int:
        """Return the room for a body. Some services put the title into it."""
        return self._bytes_max - len(title) - 2

    def send(self, notice: OutgoingNotice) -> bool:
        with suppress(Exception):
            return bool(self._sender.notify(notice.body, notice.title, notify_type=notice.kind, body_format="text"))
        return False


def read_destinations(path: Path) -> list[NoticeDestination]:
    """Return the file's distinct destinations, and report bad lines. No error quotes the path, which may be a URL given by mistake."""
    try:
        lines = read_text(path, bytes_max=MIB).split("\n")
    except OSError as error:
        raise _usage(f"cannot read --notify-file ({error.strerror}); name a file with one Apprise URL on each line") from None
    except TextFileReadError as error:
        raise _usage(f"cannot read --notify-file: {error}") from None
    numbers: dict[str, int] = {}
    for number, line in enumerate(lines, 1):
        if url := re.sub(r"(^|\s)#.*", "", line).strip():
            numbers.setdefault(url, number)
    if not 1 <= len(numbers) <= DESTINATIONS_MAX:
        raise _usage(f"--notify-file has {len(numbers):,} URLs; list 1 to {DESTINATIONS_MAX}, one on each line")
    destinations = [NoticeDestination(number, url) for url, number in numbers.items()]
    for destination in destinations:
        if not destination.is_valid:
            print_notice(f"error: {destination.label} is not a URL that Apprise can use; correct or remove it")
        elif re.search(r"[\s,]\w+://", destination.url):
            print_notice(f"warning: {destination.label} seems to have several URLs, but counts as one; give each a line of its own")
    return destinations


def send_all(notices: Mapping[NoticeDestination, OutgoingNotice]) -> set[NoticeDestination]:
    """Send to all destinations at once, report those that fail, and return the others."""
    accepted: list[NoticeDestination] = []

    def send(destination: NoticeDestination) -> None:
        if destination.send(notices[destination]):
            accepted.append(destination)

    threads = {each: threading.Thread(target=send, args=(each,), name=each.label, daemon=True) for each in notices if each.is_valid}
    until_s = time.monotonic() + SEND_S_MAX
    with warnings.catch_warnings(action="ignore"):  # urllib3's warnings name the host.
        for thread in threads.values():
            thread.start()
        for thread in threads.values():
            thread.join(max(until_s - time.monotonic(), 0))
    delivered = set(accepted)
    for destination in threads:
        if destination not in delivered:
            print_notice(f"error: cannot deliver to {destination.label}; check that URL and its service")
    return delivered


def _import_apprise() -> Any:
    try:
        import apprise
    except ImportError:
        raise _usage("--notify-file needs Apprise; install the extra wheelsched[notify], or run: pip install 'apprise>=2.5,<3'") from None
    logging.getLogger("apprise").propagate = False
    return apprise


def _usage(message: str) -> CommandFailed:
    return CommandFailed(message, exit_code=USAGE, code="usage")
