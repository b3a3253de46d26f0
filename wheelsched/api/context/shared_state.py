"""What the calls to one node share beside the node itself."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

from wheelsched.api.context.cache import ResponseCache
from wheelsched.api.context.fair_queue import URGENT_ITEMS_MAX, FairQueue, RequestLane
from wheelsched.api.context.metrics import RejectionMetrics, RequestMetrics
from wheelsched.core.clock import Clock
from wheelsched.core.ids import CreationOrder
from wheelsched.services.tenants.auth import AccessControl


class SharedState:
    """`lanes`: whose call is next, by `RequestLane`; `turns` is that of `RequestLane.WORK`.
    `orders`: places in the order of creation. `document()`: the bytes of `/openapi.json`.
    `ask(request, method, path, body)`: the response to another request on behalf of one, wherever it is answered (`passing.py`)."""

    __slots__ = (
        "_access",
        "blob_queue",
        "cache",
        "counters",
        "document",
        "draining",
        "lanes",
        "orders",
        "rejections",
        "result_waits",
        "subrequest",
        "work_queue",
    )

    def __init__(
        self,
        clock: Clock,
        counters: RequestMetrics,
        document: Callable[[], bytes],
        access: AccessControl,
        on_waited_s: Callable[[float], None],
        subrequest: Callable[..., Awaitable[Any]],
    ) -> None:
        self.subrequest = subrequest
        self.orders = CreationOrder(clock)
        self.work_queue = FairQueue(access.weight_of, on_waited_s=on_waited_s)
        self.lanes = [
            self.work_queue if lane is RequestLane.WORK else FairQueue(access.weight_of, free_items_max=URGENT_ITEMS_MAX)
            for lane in RequestLane
        ]
        # Of calls that may wait for an object store: one that hangs holds up no others.
        self.blob_queue = FairQueue(access.weight_of)
        self.cache = ResponseCache()
        self.counters = counters
        self.rejections = RejectionMetrics()
        self.document = document
        self.draining = False
        self.result_waits = Counter[str]()  # by tenant, the requests that wait for a job to finish
        self._access = access

    def end_polls(self) -> None:
        """Let every claim that waits answer empty-handed now, and none wait from now on."""
        self.draining = True
        self._access.end_polls(self._access.polls)
