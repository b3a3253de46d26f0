"""`python -m wheelsched`: the command line. The light SDK lacks it, and says what to run instead."""

import runpy
import sys
from importlib.util import find_spec

if __name__ == "__main__":
    if find_spec("wheelsched.cli") is None:
        print(
            "error: wheelsched-sdk has no command line; run a worker with `python -m wheelsched.worker MODULE:APP`, "
            "or install the full package on Python 3.14, for example with `uv tool install --python 3.14 CLONE` "
            "(see docs/start/installing.md)",
            file=sys.stderr,
        )
        sys.exit(2)
    runpy.run_module("wheelsched.cli")
