"""Checks that reference counting alone frees a request's memory, because a server process collects garbage only rarely."""

import asyncio
import gc
import tracemalloc
from contextlib import asynccontextmanager


@asynccontextmanager
async def leaving_no_garbage(size_bytes):
    """Fail if the block leaves `size_bytes` that only the garbage collector can free."""
    gc.collect()
    gc.disable()
    tracemalloc.start()
    try:
        yield
        await asyncio.sleep(0)
        before = tracemalloc.get_traced_memory()[0]
        gc.collect()
        assert before - tracemalloc.get_traced_memory()[0] < size_bytes
    finally:
        tracemalloc.stop()
        gc.enable()
