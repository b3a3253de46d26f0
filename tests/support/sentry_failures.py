"""Makes each part of the SDK fail under sentry-sdk's default settings, and exits with an error if an event contains a credential.

The credentials are random and global, because an event also has the source and the local variables of this program.
"""

import asyncio
import base64
import gzip
import http.server
import logging
import os
import secrets
import signal
import socket
import sys
import tempfile
import threading
from functools import partial
from pathlib import Path

import sentry_sdk
import sqlalchemy as sa
from celery import Celery

import wheelsched.celery  # noqa: F401
from wheelsched import webhooks
from wheelsched.client import AsyncClient, Client, Codec, NewJob
from wheelsched.outbox import Outbox, Relay
from wheelsched.worker import App

TOKEN = secrets.token_hex(24)
ENCODED = base64.b64encode(TOKEN.encode()).decode()  # as in a signing secret, or in Basic authentication for the user "me"
QUICKLY = {"timeout_s": 0.2, "retries": 0}
events = []


class Responder(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.respond(self, self.rfile.read(int(self.headers.get("Content-Length", 0))))

    do_GET = do_POST


def serve(respond):
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Responder)
    server.respond = respond
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"127.0.0.1:{server.server_port}"


def send_status(status, request, _body=b""):
    request.wfile.write(f"HTTP/1.0 {status} Status\r\nContent-Length: 0\r\n\r\n".encode())


def keep_event(request, body):
    events.append(gzip.decompress(body).decode())
    send_status(200, request)


def hang(*_):
    threading.Event().wait()


def interrupt(*_):
    signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
    hang()


async def call_async(address, call):
    async with AsyncClient(f"http://{address}", token=TOKEN, **QUICKLY) as client:
        await call(client)


def publish(address, folder):
    app = Celery(broker=f"wheelsched://{address}")
    app.conf.broker_transport_options = {"token_file": folder / "token", "socket_timeout": 0.2, "max_retries": 0}
    app.send_task("mail", retry=False)


def relay(address, folder):
    outbox = Outbox(engine := sa.create_engine(f"sqlite:///{folder}/db"))
    outbox.create_table()
    with engine.begin() as connection:
        outbox.add(connection, NewJob("mail"))
    Relay(outbox, Client(f"http://{address}", token=TOKEN, **QUICKLY)).flush()


def work(address):
    app = App(f"http://{address}")
    task = app.task("mail")(lambda job: None)
    app.on_start(task.create_blocking)
    app.run(token=TOKEN)


def requests_to(address, folder):
    return {
        "blocking create": lambda: Client(f"http://{address}", token=TOKEN, **QUICKLY).jobs.create("mail"),
        "blocking read": lambda: Client(f"http://{address}", token_file=folder / "token", **QUICKLY).jobs.list(),
        "password in the URL": lambda: Client(f"http://me:{TOKEN}@{address}", **QUICKLY).jobs.create("mail"),
        "async create": lambda: asyncio.run(call_async(address, lambda client: client.jobs.create("mail"))),
        "async claim": lambda: asyncio.run(call_async(address, lambda client: client.claim("mail"))),
        "Celery": lambda: publish(address, folder),
        "relay": lambda: relay(address, folder),
    }


def failures(refusing, folder):
    addresses = {"refused": refusing, "timeout": serve(hang)} | {each: serve(partial(send_status, each)) for each in (401, 500, "garbage")}
    for fault, address in addresses.items():
        for name, fail in requests_to(address, folder).items():
            yield f"{name}, {fault}", fail
    url, failing = f"http://{refusing}", Codec(partial(lambda key, data: 1 / 0, TOKEN), bytes)
    yield "worker, 401", lambda: work(addresses[401])
    yield "worker, 500", lambda: work(addresses[500])
    yield "time limit", lambda: Client(f"http://{serve(interrupt)}", token=TOKEN).jobs.create("mail")
    yield "invalid token", lambda: Client(url, token=TOKEN + "\n")
    yield "invalid URL", lambda: AsyncClient(f"http://me:{TOKEN}/@{refusing}")
    yield "invalid option", lambda: App(url, token=TOKEN, slots=0)
    yield "codec", lambda: Client(url, codec=failing).jobs.create("mail", 1)
    yield "missing signature", lambda: webhooks.verify(b"", {}, ["whsec_" + ENCODED])
    yield "invalid signing secret", lambda: webhooks.signed(b"", idempotency_key="k", at_s=0, secrets=[ENCODED])


def main():
    logging.disable()
    signal.signal(signal.SIGUSR1, lambda *_: 1 / 0)
    os.environ["no_proxy"] = "127.0.0.1"
    sentry_sdk.init(f"http://public@{serve(keep_event)}/1", release="test", auto_enabling_integrations=False)
    leaks = []
    with socket.socket() as refusing, tempfile.TemporaryDirectory() as folder:
        refusing.bind(("127.0.0.1", 0))
        Path(folder, "token").write_text(TOKEN)
        for name, fail in failures(f"127.0.0.1:{refusing.getsockname()[1]}", Path(folder)):
            events.clear()
            try:
                fail()
            except Exception:
                sentry_sdk.capture_exception()
            sentry_sdk.flush(60)
            assert any('"vars"' in event for event in events), f"{name} sent no event with local variables"
            if any(TOKEN[:24] in event or ENCODED[:24] in event for event in events):
                leaks.append(name)
    return f"{len(leaks)} events contain a credential: {leaks}" if leaks else 0


if __name__ == "__main__":
    sys.exit(main())
