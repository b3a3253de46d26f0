"""The conformance suite's faulty proxy on a thread of its own, for tests that block."""

import asyncio
import threading
from contextlib import contextmanager

from sdk.conformance.proxy import FaultyProxy
from tests.harness.celery_workers import broker_url


class Proxy(FaultyProxy):
    """Also delays each request about an attempt by `delay_s`, and applies whatever effect `choose` returns for a request's first call."""

    def __init__(self, node_url):
        super().__init__([node_url])
        self.delay_s = 0
        self.choose = lambda call: None
        self._loop = asyncio.get_running_loop()

    @property
    def url(self):
        return broker_url(*self.urls)

    def send_delayed_responses(self):
        self._loop.call_soon_threadsafe(self.resume.set)

    def _take_effect(self, calls):
        return super()._take_effect(calls) or self.choose(calls[0])

    async def _respond(self, node_url, request, body, calls):
        if calls[0].token is not None:
            await asyncio.sleep(self.delay_s)
        return await super()._respond(node_url, request, body, calls)


@contextmanager
def running_proxy(node_url, kind=Proxy):
    async def start():
        proxy = kind(node_url)
        await proxy.start()
        return proxy

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        proxy, loop = runner.run(start()), runner.get_loop()
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield proxy
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            runner.run(proxy.close())
