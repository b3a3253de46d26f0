"""The HTTP API: serves the contract in docs/reference/http.md on top of a `Node`.

Seconds and RFC 3339 times become integer milliseconds in this package, and nowhere deeper. A client's own JSON values (payload, result,
error, progress) pass through byte for byte. Errors are returned as problem+json.

Read `routes.py` first. Each endpoint is one row there, and `/openapi.json` is generated from the same rows. Then read:

- `app.py`: the steps that every request goes through. It uses `origin_policy.py` (cross-site checks) and `forwarding.py` (reaching a
  leader).
- `handlers/`: one module per resource.
- `codec/`: parses requests and renders responses. The body schemas themselves are in `core/schemas/`.
- `context/`: `Request`, `Response` and the state that requests share.
- `server.py` and `connection.py`: the socket and HTTP/1.1. `gathering.py` lets simultaneous creates share their steps, and
  `keepalive.py` detects hosts that vanish during a long poll.
- `executor_api.py` and `executor_pool.py`: the private API of the processes that send HTTP callbacks, and their supervision.

Imports run one way: from the modules at this level to `handlers/`, then `codec/`, then `context/`.

We use aiohttp's parser and stream, but not its `Application` or `Response`. Paths with colons (`/v1/jobs/{id}:run`) do not fit its
router, and without those layers a request costs a third as much. A response is sent with a single `transport.write`.
"""

from wheelsched.api.app import Api
from wheelsched.api.executor_pool import ExecutorProcessPool
from wheelsched.api.server import HttpServer, serve

__all__ = ["Api", "ExecutorProcessPool", "HttpServer", "serve"]
