"""The process that the tests fork their nodes from."""

import os
import subprocess
import sys

from tests.harness.releases import ROOT

PROGRAM = f"""
import sys
from pathlib import Path
sys.path.insert(0, {str(ROOT)!r})
from tests.harness.process import NodeProcess

check = "import os, sys; os._exit('tests.harness.preloaded' not in sys.modules)"
node = NodeProcess(Path("data"), environment={{"FORKED_NODE_PATCH": check}})
node.spawn()
sys.exit(node.exit_code(60))
"""


def test_nodes_are_preloaded_even_if_the_first_one_starts_in_another_directory(tmp_path):
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    assert subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, env=environment, check=False).returncode == 0
    assert (tmp_path / "data.log").exists()
