"""Adapts a node to the C library's memory allocator."""

from __future__ import annotations

import ctypes
import ssl
import sys
from typing import Any, Final

_BUFFER_BYTES_MAX: Final = 4 * 1024 * 1024
_TLS_RECORD_BYTES_MAX: Final = 16 * 1024  # RFC 8446, 5.1


def reuse_large_buffers() -> None:
    """Make glibc keep a few freed buffers for reuse, instead of returning each to the kernel. Call this once, at start-up.

    Otherwise each chunk of a group's copy lands in new pages, and their page faults block the event loop for milliseconds. Once glibc has
    freed a large block, it serves blocks up to that size from its heaps, and lets each heap keep twice that much free memory. Unlike
    `mallopt`, this leaves the operator's `MALLOC_*` variables in force, and is harmless with other allocators.
    """
    bytes(_BUFFER_BYTES_MAX)  # allocates such a block, and frees it at once


def release_free_memory() -> None:
    """Make glibc return the free pages inside its heaps to the kernel. With another C library, do nothing.

    By itself, glibc returns only the end of a heap, so a node would keep the size of its largest burst. This releases the GIL, but locks
    each heap in turn, and a thread that allocates from that heap waits meanwhile.
    """
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(ctypes.c_size_t(0))


class RecordSizedSslObject(ssl.SSLObject):
    """A TLS connection that allocates only one record for each read, which is the most that OpenSSL returns.

    Event loops ask for 256 KiB, which Python allocates and then shrinks to fit. That leaves holes in glibc's heap that are just too small
    for the next read, so a busy node would grow by several MiB a minute.
    """

    def read(self, len: int = 1024, buffer: Any = None) -> bytes:
        return super().read(min(len, _TLS_RECORD_BYTES_MAX), buffer)
