"""Runs producers and workers that know only the Service's address, and compares the jobs that were accepted with those that ran."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.harness.releases import RELEASES, ROOT, release_tree
from tests.harness.typescript import install_packed
from tests.pods.installation import wait_until

CLIENTS = Path(__file__).with_name("clients")


class Ledger:
    def __init__(self, installation, processes):
        self.folder = Path(tempfile.mkdtemp(dir=installation.folder, prefix="ledger-"))
        (self.folder / "ledger").touch()
        self.environment = os.environ | installation.client_environment()
        self.processes = processes
        self.producers = {}

    def start(self, sdk, role):
        """Start a client. The Python SDK is that of the previous release, because a fix in the node must help it too."""
        program = [sys.executable, CLIENTS / "ledger_client.py"]
        if sdk == "typescript":
            if not (self.folder / "node_modules").exists():
                install_packed(self.folder)
                shutil.copy(CLIENTS / "ledger_client.mjs", self.folder)
            program = ["node", "ledger_client.mjs"]
        environment = self.environment | {"PYTHONPATH": str(release_tree(RELEASES[-1]) if sdk == "python" else ROOT)}
        with (self.folder / f"{sdk}-{role}.log").open("w") as log:
            process = subprocess.Popen([*program, sdk, role], cwd=self.folder, env=environment, stdout=log, stderr=log)
        self.processes.callback(self.processes.enter_context(process).kill)
        if role != "work":
            self.producers[f"{sdk}-{role}"] = process

    def entries(self, event):
        lines = (self.folder / "ledger").read_text().splitlines()
        return [line.removeprefix(f"{event} ") for line in lines if line.startswith(f"{event} ")]

    def wait_for_progress(self):
        """Wait until several more jobs of every producer have been accepted, and have run."""
        earlier = set(self.entries("accepted"))

        def every_producer_has_progressed():
            new = set(self.entries("accepted")).intersection(self.entries("ran")) - earlier
            return all(sum(key.startswith(name) for key in new) >= 6 for name in self.producers)

        wait_until(every_producer_has_progressed)

    def settle(self):
        """Stop the producers, and wait until every accepted job has run."""
        for process in self.producers.values():
            process.terminate()
        assert not any(process.wait(180) for process in self.producers.values())

        def every_accepted_job_has_run():
            return set(self.entries("accepted")) <= set(self.entries("ran"))

        wait_until(every_accepted_job_has_run)

    @property
    def repeated(self):
        return [key for key, count in Counter(self.entries("ran")).items() if count > 1]


@contextmanager
def under_load(installation, *, sdks=("python",), roles=("create", "work"), expect_outage=False):
    """Run jobs during the block. Every accepted job must run. Without an outage, no create may fail and no job may run twice."""
    with ExitStack() as processes:
        ledger = Ledger(installation, processes)
        for sdk in sdks:
            for role in roles:
                ledger.start(sdk, role)
        ledger.wait_for_progress()
        yield ledger
        ledger.wait_for_progress()
        ledger.settle()
    failed = ledger.entries("failed")
    print(f"ledger: all {len(ledger.entries('accepted'))} accepted jobs ran, {len(ledger.repeated)} twice; {len(failed)} calls failed")
    assert expect_outage or not (failed or ledger.repeated), (failed, ledger.repeated)
