"""The API state that all requests to one node share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

from wheelsched.api.context.fair_queue import URGENT_ITEMS_MAX, FairRequestQueue, RequestCategory
from wheelsched.api.context.metrics import RejectionMetrics, RequestMetrics
from wheelsched.api.context.response_cache import HttpResponseTtlCache
from wheelsched.core.clock import Clock
from wheelsched.core.ids import CreationSequenceCounter
from wheelsched.services.tenants.auth import AccessControl


class SharedHttpHandlerState:
    """The queues, caches and counters that handlers reach through `Request.shared`.

    Attributes:
        lanes: The fair queue of each `RequestCategory`.
        work_queue: The fair queue of `RequestCategory.WORK`.
        orders: Issues the sequence numbers that record the order in which jobs were created.
        document: Returns the body of `/openapi.json`.
        subrequest: Makes an internal request on behalf of a caller, on whichever node must handle it (`RequestForwarder.subrequest`).
        draining: The node is shutting down, so long polls must not wait.
    """

    __slots__ = (
        "_access",
        "blob_queue",
        "cache",
        "claim_queue",
        "counters",
        "document",
        "draining",
        "feed_waits",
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
        is_saturated: Callable[[], bool],
        on_waited_s: Callable[[float], None],
        subrequest: Callable[..., Awaitable[Any]],
    ) -> None:
        self.subrequest = subrequest
        self.orders = CreationSequenceCounter(clock)
        self.work_queue = FairRequestQueue(access.weight_of, is_saturated=is_saturated, on_waited_s=on_waited_s)
        self.lanes = {
            RequestCategory.WORK: self.work_queue,
            RequestCategory.PROBES: FairRequestQueue(access.weight_of, free_items_max=URGENT_ITEMS_MAX),
            RequestCategory.HEARTBEATS: FairRequestQueue(access.weight_of, free_items_max=URGENT_ITEMS_MAX),
            RequestCategory.COMPLETIONS: FairRequestQueue(access.weight_of, free_items_max=URGENT_ITEMS_MAX, is_saturated=is_saturated),
        }
        # Requests that may wait for the object store have their own queue, so that a hung store holds up no other request.
        self.blob_queue = FairRequestQueue(access.weight_of)
        # Small claims wait here when `work_queue` is full. Behind an excess of creates, workers would stand idle while the backlog grows.
        self.claim_queue = FairRequestQueue(access.weight_of, is_saturated=is_saturated, on_waited_s=on_waited_s)
        self.cache = HttpResponseTtlCache()
        self.counters = counters
        self.rejections = RejectionMetrics()
        self.document = document
        self.draining = False
        self.feed_waits = Counter[str]()  # by tenant, the requests that wait for events
        self.result_waits = Counter[str]()  # by tenant, the requests that wait for a job to finish or for a broadcast
        self._access = access

    def end_polls(self) -> None:
        """End every waiting long poll with an empty response, and stop new ones from waiting."""
        self.draining = True
        self._access.end_polls(self._access.polls)
