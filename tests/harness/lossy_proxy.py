"""A proxy that loses the first response to every request that can change something."""

import http.client
import threading
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class LossyProxy(ThreadingHTTPServer):
    """Sends first tries to the node at `ports[0]`, and repeats to the one at `ports[-1]`.

    It calls `on_loss` before it closes the connection of a first try, and `on_repeat` before it passes on the response to a repeat.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.ports = ()
        self.lost = set()
        self.on_loss = self.on_repeat = lambda: None


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def forward(self):
        proxy, body = self.server, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = self.command, self.path, body
        is_repeat = request in proxy.lost
        with closing(http.client.HTTPConnection("127.0.0.1", proxy.ports[-1 if is_repeat else 0], timeout=120)) as node:
            node.request(*request, dict(self.headers))
            response = node.getresponse()
            content = response.read()
        if self.command != "GET" and response.status != 503:
            if not is_repeat:
                proxy.lost.add(request)
                proxy.on_loss()
                self.close_connection = True
                return
            proxy.on_repeat()
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = forward


@contextmanager
def lossy_proxy():
    with LossyProxy() as proxy:
        thread = threading.Thread(target=proxy.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
            thread.join()
