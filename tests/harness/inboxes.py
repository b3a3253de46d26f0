"""A mail server and a chat webhook that record the messages of `wheelsched check`."""

import email.policy
import json
import socketserver
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler

WEBHOOK_SECRET = "hook0secret0of0the0chat"


class Inbox(socketserver.ThreadingTCPServer):
    """Has each message's title and body in `messages`. It rejects them while `is_down`, and stalls while `responds` is not set."""

    daemon_threads = True

    def __init__(self, host, handler, url):
        super().__init__((host, 0), handler)
        self.address = f"{host}:{self.server_address[1]}"
        self.url = url.format(self.address)
        self.messages, self.is_down, self.responds = [], False, threading.Event()
        self.responds.set()

    @property
    def text(self):
        return "\n".join(self.messages)

    def take(self):
        messages, self.messages = self.messages, []
        return [message.replace("\r\n", "\n") for message in messages]

    def verify_request(self, request, client_address):
        self.responds.wait()
        return True


class _Smtp(socketserver.StreamRequestHandler):
    def handle(self):
        if self.server.is_down:
            self.wfile.write(b"421 not available\r\n")
            return
        self.wfile.write(b"220 ready\r\n")
        for line in self.rfile:
            if line.upper().startswith(b"DATA"):
                self.wfile.write(b"354 go on\r\n")
                lines = []
                while (data := self.rfile.readline()) not in (b".\r\n", b""):
                    lines.append(data.removeprefix(b"."))
                message = email.message_from_bytes(b"".join(lines), policy=email.policy.default)
                self.server.messages.append(f"{message['Subject']}\n{message.get_body(('plain',)).get_content()}")
            self.wfile.write(b"221 bye\r\n" if line.upper().startswith(b"QUIT") else b"250 ok\r\n")


class _Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if not self.server.is_down:
            self.server.messages.append(body.get("text") or f"{body['title']}\n{body['message']}")
        self.send_response(500 if self.server.is_down else 200)
        self.end_headers()

    def log_message(self, *_):
        pass


@contextmanager
def _serving(inbox):
    thread = threading.Thread(target=inbox.serve_forever, args=(0.01,))
    thread.start()
    with inbox:
        try:
            yield inbox
        finally:
            inbox.responds.set()
            inbox.shutdown()
            thread.join()


def mail_server(host="127.0.0.1"):
    return _serving(Inbox(host, _Smtp, "mailto://{}?from=cron@example.org&to=ops@example.org"))


def chat_server():
    return _serving(Inbox("127.0.0.1", _Webhook, "mmost://{}/" + WEBHOOK_SECRET))
