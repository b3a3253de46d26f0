"""An HTTPS server and a proxy on threads, for tests of real nodes."""

import select
import shutil
import socket
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

from tests.support.receivers import Received, answer


class _Server(ThreadingHTTPServer):
    request_queue_size = 1_024

    def server_bind(self):
        self.socket.bind(self.server_address)  # without the base class's reverse lookup


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle(self):
        self.server.connections.append(self.client_address)
        with suppress(OSError):
            super().handle()

    def _respond(self):
        request = Received(self.command, self.path, dict(self.headers), self.rfile.read(int(self.headers.get("Content-Length", 0))))
        self.server.received.append(request)
        self.wfile.write(response := self.server.respond(request))
        return response

    def do_POST(self):
        self._respond()

    do_GET = do_POST

    def do_CONNECT(self):
        self.close_connection = True
        if self._respond() == answer(200):
            with socket.create_connection(self.path.split(":")) as far:
                peers = {far: self.connection, self.connection: far}
                while data := (source := select.select(peers, [], [])[0][0]).recv(65_536):
                    peers[source].sendall(data)


@contextmanager
def http_server(host, respond, tls=None):
    """Serve on a loopback address. `respond` returns a request's whole response. If that is 200 for a CONNECT, a tunnel follows."""
    with _Server((host, 0), _Handler) as server:
        server.respond, server.received, server.connections = respond, [], []
        server.url = f"{'https' if tls else 'http'}://{host}:{server.socket.getsockname()[1]}"
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def https_server(host, respond, authority, secrets_dir):
    """Serve with a certificate that the tenant `default` trusts for this host only."""
    (folder := secrets_dir / "default" / host).mkdir(parents=True)
    shutil.copy(authority.ca_file, folder / "ca.pem")
    tls = authority.issue(host, f"IP:{host}").server_context()
    tls.set_alpn_protocols(["http/1.1"])
    return http_server(host, respond, tls)
