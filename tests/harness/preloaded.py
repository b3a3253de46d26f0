"""What the fork server imports once for all nodes. See `process.py`."""

import encodings.idna  # noqa: F401
import gc

import uvloop  # noqa: F401

import tests.harness.forked_executor
import tests.harness.process  # noqa: F401
import wheelsched.api
import wheelsched.cli.processes.serve
import wheelsched.executor.process_setup
import wheelsched.node  # noqa: F401

# Otherwise each node's first garbage collection would examine all these modules, and so copy their memory.
gc.freeze()
