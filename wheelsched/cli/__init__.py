"""The `wheelsched` command line. Each command is a thin layer that parses options, calls the HTTP API or `node/`, and prints the result.

Guarantees:
- With `--json`, stdout has exactly one JSON document.
- Exit codes are those listed in `shared/errors.py`.
- A failure is reported in one sentence that includes a remedy.

Read `main.py` first (the command tree), then `processes/serve.py` (how a node starts and stops). Each noun has a module, such as
`queues.py`, or a folder, such as `jobs/`. `shared/` has their options, requests and output.
"""

from wheelsched.cli.main import main

__all__ = ["main"]
