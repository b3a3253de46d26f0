"""Tunes the C library's memory allocator for a node."""

from __future__ import annotations

from typing import Final

_BUFFER_BYTES_MAX: Final = 4 * 1024 * 1024


def reuse_large_buffers() -> None:
    """Make glibc keep a few freed buffers for reuse, instead of returning each to the kernel. Call this once, at start-up.

    Otherwise each chunk of a group's copy lands in new pages, and their page faults block the event loop for milliseconds. Once glibc has
    freed a large block, it serves blocks up to that size from its heaps, and lets each heap keep twice that much free memory. Unlike
    `mallopt`, this leaves the operator's `MALLOC_*` variables in force, and is harmless with other allocators.
    """
    bytes(_BUFFER_BYTES_MAX)  # allocates such a block, and frees it at once
