"""Errors that prevent a store from opening or from being used further. They stop the node, and are never a client's fault."""

from __future__ import annotations


class StoreError(Exception):
    """The base class of store errors. The message names the directory, the cause and the remedy."""


class DataDirectoryUnusable(StoreError):
    """The data directory is in use, belongs to another node or has an unknown format. Nothing in it was changed."""


class StoreCorrupt(StoreError):
    """Stored data cannot be read back, so synced writes may be lost. The node must not run on this directory."""


class StoreFailed(StoreError):
    """The store is closed, or an earlier read, write or sync failed and left the contents of the disk unknown."""


class NotEnoughSpace(Exception):
    """The disk has too little free space for a compaction. The store is unharmed."""
