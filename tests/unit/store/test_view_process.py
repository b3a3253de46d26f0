"""The process that reads views exits quietly when its node has gone."""

import os
import pickle
import subprocess
import sys

import pytest


@pytest.mark.slow
def test_a_response_that_nobody_reads_prints_no_traceback():
    # Python reports a file that fails to flush when it is collected.
    command = [sys.executable, "-X", "dev", "-W", "ignore", "-c", "from wheelsched.store.view_process import serve; serve(None)"]
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as responses:
        done = subprocess.run(command, input=pickle.dumps(None), stdout=responses, stderr=subprocess.PIPE, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
