"""A node reuses the memory of large buffers."""

import platform
import subprocess
import sys

import pytest

# Starts a node's process as far as its event loop, and then copies each chunk a few times, as the transport does.
COUNT_NEW_BYTES = """
import resource
from wheelsched.cli.processes import serve
from wheelsched.cluster.replication.file_snapshots import DATA_BYTES
from wheelsched.core.settings import Settings

def send_chunks(count):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(count):
        [b"x" * DATA_BYTES for _ in range(8)]
    return (resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before) * resource.getpagesize()

serve.run_loop = lambda main: send_chunks(1)
serve.run_node(Settings(), Settings, None)
print(send_chunks(100))
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc's allocator is tuned")
def test_the_chunks_of_a_copy_do_not_each_need_new_pages():
    done = subprocess.run([sys.executable, "-c", COUNT_NEW_BYTES], capture_output=True, text=True, check=True)
    assert int(done.stdout) < 8 * 1024 * 1024
