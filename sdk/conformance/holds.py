"""The server behind the `hold` action. A handler waits for its response, which shows when the handler starts and stops."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from aiohttp import web

from sdk.conformance.listener import Listener


@dataclass
class Hold:
    """One job's URL on the hold server.

    Attributes:
        started: How many handlers have requested the URL.
        stopped: How many of them closed the connection before they got the response.
        finish: Set this to send the response, which makes the handler return.
    """

    url: str
    started: int = 0
    stopped: int = 0
    finish: asyncio.Event = field(default_factory=asyncio.Event)


class HoldServer(Listener):
    def __init__(self) -> None:
        super().__init__(self._handle)
        self._holds: dict[str, Hold] = {}

    def add(self) -> Hold:
        path = f"/hold/{len(self._holds)}"
        hold = self._holds[path] = Hold(self.url + path)
        return hold

    async def _handle(self, request: web.BaseRequest) -> web.Response:
        if (hold := self._holds.get(request.path)) is None:
            return web.Response(status=404)
        hold.started += 1
        try:
            await hold.finish.wait()
        except asyncio.CancelledError:
            hold.stopped += 1
            raise
        return web.json_response(None)
