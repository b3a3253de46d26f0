"""Looking up names, so that those of one tenant that never resolve do not hold up anybody else's.

The system's own lookup blocks a thread, for half a minute where no server answers. asyncio shares 32 threads among all, uvloop 4. Here are
100, and a tenant gets another one only while it holds fewer than are free: alone 50, two 33 each, and whoever comes next finds as many
free. Names that never answered get a third, so that some of a tenant's half is left to those that did.

Decided: no DNS library. It would bring the same bound to keep, a C library, and other answers than every other program on the
machine gets (nsswitch, search lists). A thread that waits costs some 30 KiB.
"""

from __future__ import annotations

import asyncio
import socket
from collections import OrderedDict, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

Addresses = tuple[tuple[int, str], ...]  # family and numeric address, in the order to try them
Lookup = Callable[[str], Addresses]

THREADS: Final = 100
# How long an answer is used, as aiohttp has it; the system does not tell how long it may be.
FRESH_S: Final = 10.0
_KNOWN_MAX: Final = 10_000


def look_up(host: str) -> Addresses:
    """The addresses of a name, on the calling thread. Raises OSError."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG)
    except UnicodeError as error:  # a label that is empty or longer than 63
        raise socket.gaierror(socket.EAI_NONAME, str(error)) from error
    # A zone id belongs to the address, whose check is to see it.
    return tuple((family, f"{at[0]}%{at[3]}" if len(at) == 4 and at[3] else str(at[0])) for family, _, _, _, at in found)


class DnsResolver:
    def __init__(self, lookup: Lookup = look_up, *, threads: int = THREADS) -> None:
        self._lookup = lookup
        self._threads = threads
        self._pool = ThreadPoolExecutor(threads, thread_name_prefix="names")
        self._running: dict[str, int] = {}
        # By tenant, in turns; each name once.
        self._lines: OrderedDict[str, deque[str]] = OrderedDict()
        self._asked: dict[tuple[str, str], asyncio.Future[Addresses]] = {}
        self._known: OrderedDict[tuple[str, str], tuple[float, Addresses]] = OrderedDict()

    async def addresses(self, tenant: str, host: str) -> Addresses:
        """Raises OSError where there are none. Nothing is shared between tenants: a name that waits in one's line is no other's delay."""
        key = (tenant, host)
        fresh_until_s, found = self._known.get(key, (0.0, ()))
        if fresh_until_s > asyncio.get_running_loop().time():
            return found
        if key not in self._asked:
            self._asked[key] = asyncio.get_running_loop().create_future()
            line = self._lines.setdefault(tenant, deque())
            # One that has answered before is likely to do so again: it does not wait behind those that may never.
            line.appendleft(host) if found else line.append(host)
            self._begin()
        return await asyncio.shield(self._asked[key])

    def close(self) -> None:
        """Lookups under way are left to end by themselves."""
        self._lines.clear()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _begin(self) -> None:
        """Start what may be started, a lookup for each tenant in turn."""
        for tenant in [*self._lines]:
            running = self._running.get(tenant, 0)
            line = self._lines[tenant]
            if running * (1 if (tenant, line[0]) in self._known else 2) >= self._threads - sum(self._running.values()):
                continue
            self._running[tenant] = running + 1
            host = line.popleft()
            if line:
                self._lines.move_to_end(tenant)
            else:
                del self._lines[tenant]
            future = asyncio.get_running_loop().run_in_executor(self._pool, self._lookup, host)
            future.add_done_callback(partial(self._on_found, (tenant, host)))

    def _on_found(self, key: tuple[str, str], future: asyncio.Future[Any]) -> None:
        tenant = key[0]
        self._running[tenant] -= 1
        if not self._running[tenant]:
            del self._running[tenant]
        asked = self._asked.pop(key)
        if future.cancelled():
            asked.cancel()
            return
        if (error := future.exception()) is not None:
            asked.set_exception(error)
            asked.exception()  # seen: who asked may have given up
        else:
            asked.set_result(future.result())
            self._known[key] = (asyncio.get_running_loop().time() + FRESH_S, future.result())
            self._known.move_to_end(key)
            if len(self._known) > _KNOWN_MAX:
                self._known.popitem(last=False)
        self._begin()
