"""Run the command line, and write the address of the executor's private server to `executor.json`. Wine cannot list a process's ports."""

import json
import runpy
from pathlib import Path

from wheelsched.api import executor_pool

serve = executor_pool.serve_executor_on_loopback


async def serve_and_record(*arguments):
    server = await serve(*arguments)
    record(server)
    return server


def record(server):
    Path("executor.json").write_text(json.dumps([server.host, server.port]))


if __name__ == "__main__":
    executor_pool.serve_executor_on_loopback = serve_and_record
    runpy.run_module("wheelsched", run_name="__main__")
