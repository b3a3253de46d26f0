"""The `wheelsched` command line. Each command is a thin layer that parses options, calls the HTTP API or `node/`, and prints the result.

Guarantees:
- With `--json`, stdout has exactly one JSON document.
- Exit codes are those listed in `errors.py`.
- A failure is reported in one sentence that includes a remedy.

Read `main.py` first (the command tree), then `serve.py` (how a node starts and stops). There is one module per noun, such as `jobs.py`.
They share `options.py`, `node_client.py` (requests), `output.py` (printing) and `batch_requests.py` (batches).
"""

from wheelsched.cli.main import main

__all__ = ["main"]
