"""Object stores for tests: a folder, or with `TEST_STORE_URL=s3://bucket` and the provider's variables a real one."""

from __future__ import annotations

import gzip
import os
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from obstore.store import from_url


def store_url(folder: Path) -> str:
    """Of an empty store."""
    if given := os.environ.get("TEST_STORE_URL"):
        return f"{given}/{uuid.uuid4().hex}"
    folder.mkdir(exist_ok=True)
    return folder.as_uri()


def names_in(url: str) -> list[str]:
    return sorted(found["path"] for found in from_url(url).list().collect())


def archived(url: str) -> list[bytes]:
    """All lines of an archive."""
    store = from_url(url)
    return [line for name in names_in(url) if name.endswith(".gz") for line in gzip.decompress(bytes(store.get(name).bytes())).splitlines()]


@contextmanager
def out_of_reach(folder: Path) -> Iterator[None]:
    """Meanwhile a file stands in the folder's place."""
    folder.mkdir(exist_ok=True)
    away = folder.rename(folder.with_suffix(".away"))
    folder.touch()
    try:
        yield
    finally:
        folder.unlink()
        away.rename(folder)
