"""Resolve host names so that one tenant's hanging lookups cannot delay other tenants.

A system lookup blocks a thread, for half a minute if no server responds. asyncio shares 32 threads among all lookups, and uvloop 4. This
pool has 100, and a tenant gets another thread only while it holds fewer than are free. One tenant can thus hold 50 and two can hold 33
each, and as many stay free for the next. Names that have never resolved may use only a third of the pool, which leaves part of a tenant's
half for names that have.

A DNS library would need the same limits, add a C dependency, and could resolve names differently from other programs on the machine
(nsswitch, search lists). A waiting thread costs only about 30 KiB.
"""

from __future__ import annotations

import asyncio
import socket
from collections import OrderedDict, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from typing import Any, Final

from wheelsched.runtime.shield import shield

Addresses = tuple[tuple[int, str], ...]  # family and numeric address, in the order to try them
Lookup = Callable[[str], Addresses]

THREADS: Final = 100
# How long a result is cached. The system does not report a TTL, so this is aiohttp's default.
FRESH_S: Final = 10.0
_KNOWN_MAX: Final = 10_000


def look_up(host: str) -> Addresses:
    """Resolve a name on the calling thread. Raise `OSError` if it has no addresses."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG)
    except UnicodeError as error:  # a DNS label is empty or longer than 63 characters
        raise socket.gaierror(socket.EAI_NONAME, str(error)) from error
    # Keep an IPv6 zone id in the address, so that the address check sees it.
    return tuple((family, f"{at[0]}%{at[3]}" if len(at) == 4 and at[3] else str(at[0])) for family, _, _, _, at in found)


class DnsResolver:
    """A caching resolver that shares a thread pool fairly between tenants."""

    def __init__(self, lookup: Lookup = look_up, *, threads: int = THREADS) -> None:
        self._lookup = lookup
        self._threads = threads
        self._pool = ThreadPoolExecutor(threads, thread_name_prefix="names")
        self._running: dict[str, int] = {}
        self._free_count = threads
        # The names waiting for a thread, by tenant. Tenants are served round-robin, and a name is queued only once.
        self._queues: OrderedDict[str, deque[str]] = OrderedDict()
        self._asked: dict[tuple[str, str], asyncio.Future[Addresses]] = {}
        self._known: OrderedDict[tuple[str, str], tuple[float, Addresses]] = OrderedDict()

    async def addresses(self, tenant: str, host: str) -> Addresses:
        """Return a host's IP addresses, or raise `OSError`.

        Each tenant has its own lookups, even for the same host, so a tenant never waits behind another tenant's slow lookups.
        """
        key = (tenant, host)
        fresh_until_s, found = self._known.get(key, (0.0, ()))
        if fresh_until_s > asyncio.get_running_loop().time():
            return found
        if key not in self._asked:
            self._asked[key] = asyncio.get_running_loop().create_future()
            line = self._queues.setdefault(tenant, deque())
            # A name that has resolved before will probably resolve again, so it goes ahead of names that may hang.
            line.appendleft(host) if found else line.append(host)
            self._begin()
        return await shield(self._asked[key])

    def close(self) -> None:
        """Drop the queued lookups. Running ones are left to finish on their threads."""
        self._queues.clear()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _begin(self) -> None:
        """Start one queued lookup for each tenant that is below its share of threads.

        Each tenant that is visited has a thread or gets one, so this visits no more tenants than there are threads.
        """
        for tenant in [*islice(self._queues, len(self._running) + self._free_count)] if self._free_count else ():
            if not self._free_count:
                return
            running = self._running.get(tenant, 0)
            line = self._queues[tenant]
            if running * (1 if (tenant, line[0]) in self._known else 2) >= self._free_count:
                continue
            self._free_count -= 1
            self._running[tenant] = running + 1
            host = line.popleft()
            if line:
                self._queues.move_to_end(tenant)
            else:
                del self._queues[tenant]
            future = asyncio.get_running_loop().run_in_executor(self._pool, self._lookup, host)
            future.add_done_callback(partial(self._on_found, (tenant, host)))

    def _on_found(self, key: tuple[str, str], future: asyncio.Future[Any]) -> None:
        tenant = key[0]
        self._free_count += 1
        self._running[tenant] -= 1
        if not self._running[tenant]:
            del self._running[tenant]
        asked = self._asked.pop(key)
        if future.cancelled():
            asked.cancel()
            return
        if (error := future.exception()) is not None:
            asked.set_exception(error)
            asked.exception()  # mark the exception as retrieved, because the caller may have given up
        else:
            asked.set_result(future.result())
            self._known[key] = (asyncio.get_running_loop().time() + FRESH_S, future.result())
            self._known.move_to_end(key)
            if len(self._known) > _KNOWN_MAX:
                self._known.popitem(last=False)
        self._begin()
