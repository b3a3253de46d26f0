"""Stands in for the outside world: the provider, and the customers' servers. It records every request in SQLite."""

import asyncio
import json
import sqlite3
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from aiohttp import web
from aiohttp.typedefs import Middleware

from wheelsched.webhooks import InvalidSignature, verify


class Entry(NamedTuple):
    """Something that the outside world has done, such as a charge."""

    service: str
    reference: str
    cents: int


class StandIn:
    """Records requests in the file `path`, and accepts callbacks that are signed with `signing_secret`."""

    def __init__(self, path: Path, signing_secret: str) -> None:
        self._path, self._signing_secret = path, signing_secret
        with self._transaction() as db:
            db.execute("CREATE TABLE IF NOT EXISTS requests (id INTEGER PRIMARY KEY, service, key, reference, cents)")
            db.execute("CREATE INDEX IF NOT EXISTS requests_by_key ON requests (service, key)")

    def books(self) -> list[Entry]:
        """Return what has been done, in order. Like a real provider, this ignores a request that repeats an idempotency key."""
        query = "SELECT service, reference, cents, min(id) AS first FROM requests GROUP BY service, coalesce(key, id) ORDER BY first"
        with self._transaction() as db:
            return [Entry(*row[:3]) for row in db.execute(query)]

    @contextmanager
    def serving(self, *middlewares: Middleware, port: int = 0, tls: ssl.SSLContext | None = None) -> Iterator[str]:
        """Serve HTTP on loopback from a thread, and yield the URL."""
        server = web.Application(middlewares=middlewares)
        server.add_routes([web.post("/webhooks/{customer}", self._receive_callback), web.post("/{service}", self._provide)])
        runner, loop = web.AppRunner(server, access_log=None), asyncio.new_event_loop()
        loop.run_until_complete(runner.setup())
        loop.run_until_complete(web.TCPSite(runner, "127.0.0.1", port, ssl_context=tls).start())
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield f"{'https' if tls else 'http'}://127.0.0.1:{runner.addresses[0][1]}"
        finally:
            asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result()
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.close()

    async def _provide(self, request: web.Request) -> web.Response:
        body, service = json.loads(await request.read()), request.match_info["service"]
        if body.get("has_account") is False:
            self._record("declined", None, body["reference"], body["cents"])
            return web.Response(status=402, text="the account is closed")
        number = self._record(service, request.headers.get("Idempotency-Key"), body["reference"], body["cents"])
        return web.json_response({"id": f"{service}-{number}"})

    async def _receive_callback(self, request: web.Request) -> web.Response:
        try:
            call = verify(await request.read(), request.headers, self._signing_secret)
        except InvalidSignature:
            return web.Response(status=401)
        except ValueError as error:  # The secret is malformed. With 503, the job waits until that is fixed.
            return web.Response(status=503, text=str(error))
        self._record("webhooks", call.idempotency_key, call.payload["reference"], call.payload["cents"])
        return web.Response(status=204)

    def _record(self, service: str, key: str | None, reference: str, cents: int) -> int:
        """Store a request, and return the number of the first one with its key."""
        with self._transaction() as db:
            own = db.execute("INSERT INTO requests VALUES (NULL, ?, ?, ?, ?)", (service, key, reference, cents)).lastrowid
            (first,) = db.execute("SELECT min(id) FROM requests WHERE service = ? AND key = ?", (service, key)).fetchone()
        return int(first or own or 0)

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        with closing(sqlite3.connect(self._path, timeout=60)) as db, db:
            db.execute("PRAGMA synchronous = OFF")
            yield db
