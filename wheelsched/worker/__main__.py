"""`python -m wheelsched.worker MODULE:APP`: the worker command, without the server's command line."""

import sys

from wheelsched.worker.command import main

if __name__ == "__main__":
    sys.exit(main())
