"""Test code that uses wheelsched, against a real in-memory node with a virtual clock, or with no node at all.

`open_test_node()` starts the same node as `wheelsched dev`, without sockets or disk. Its clock moves only when the test moves it, and its
randomness is seeded, so a month of retries takes milliseconds and is repeatable. `node.client` is an ordinary `AsyncClient`.
`node.work_off(app)` runs a worker application's handlers on every job that is due.

    import asyncio
    from wheelsched.testing import open_test_node, perform
    from wheelsched.worker import App, Job, Retry

    app = App()

    @app.task("mail")
    async def send(job: Job) -> str:
        if job.attempt == 1:
            raise Retry(after_s=60, error="the mail server is busy")
        return "sent to " + job.payload["to"]

    async def main() -> None:
        async with open_test_node() as node:
            mail = await node.client.jobs.create("mail", {"to": "ada"}, delay_s=3600)    # or your code, with node.client
            assert await node.work_off(app) == []                                   # not before its time
            await node.advance(s=3600)
            (end,) = await node.work_off(app)
            assert (end.status, end.retry_after_s) == ("RETRYING", 60)
            await node.crash_and_restart()                                          # what was acknowledged is still there
            await node.advance(s=60)
            (end,) = await node.work_off(app)
            assert (end.status, end.result) == ("SUCCEEDED", "sent to ada")
            assert (await node.client.jobs.get(mail.job_id)).attempt == 2

        end = await perform(send, payload={"to": "ada"}, attempt=3)                 # one handler, and no node at all
        assert (end.outcome, end.result) == ("succeeded", "sent to ada")

    asyncio.run(main())

With pytest and pytest-asyncio, two fixtures are available automatically (`plugin.py`). `wheelsched_node` is such a node, which also serves
HTTP at `wheelsched_node.url` on the test's event loop. `wheelsched_client` is its client.

    async def test_a_reminder_goes_out_in_time(wheelsched_node, wheelsched_client):
        await remind(wheelsched_client, "ada", in_s=3600)                           # your code
        await wheelsched_node.advance(s=3600)
        (end,) = await wheelsched_node.work_off(app)                                # your handlers
        assert end.status == "SUCCEEDED"

Synchronous tests use `SyncTestNode`, or the fixture `wheelsched_sync`, which needs no pytest-asyncio.

Tests in other languages use `wheelsched dev --clock virtual` and `POST /v1/clock:advance`.

`node.py` is the first file to read, then `perform.py`. Nothing here needs pytest except the plugin, and nothing of the product imports
this package.
"""

import importlib
import importlib.util
import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from wheelsched.testing.clock import SteppedClock
    from wheelsched.testing.node import TestNode, open_test_node
    from wheelsched.testing.perform import Ended, perform, perform_batch
    from wheelsched.testing.sync import SyncTestNode

__all__ = ["Ended", "SteppedClock", "SyncTestNode", "TestNode", "open_test_node", "perform", "perform_batch"]

_MODULES = {
    "SteppedClock": "clock",
    "TestNode": "node",
    "open_test_node": "node",
    "Ended": "perform",
    "perform": "perform",
    "perform_batch": "perform",
    "SyncTestNode": "sync",
}


class _LazyPackage(ModuleType):
    """Imports each name on first use. pytest loads this package for the plugin in every run, and most runs never need the server."""

    def __getattr__(self, name: str) -> Any:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        if importlib.util.find_spec(module := f"{__name__}.{_MODULES[name]}") is None:
            raise ImportError(f"{name} needs the full package; with wheelsched-sdk, use perform or app.running_eagerly()")
        return getattr(importlib.import_module(module), name)

    def __setattr__(self, name: str, value: Any) -> None:
        # Importing the module `perform` would otherwise hide the function of that name.
        if not (name in _MODULES and isinstance(value, ModuleType)):
            super().__setattr__(name, value)

    def __dir__(self) -> list[str]:
        return sorted({*super().__dir__(), *_MODULES})


sys.modules[__name__].__class__ = _LazyPackage
