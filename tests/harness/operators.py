"""Pastes the manual's steps into root shells on test machines."""

import itertools
import re

from tests.harness.pages import ROOT, all_blocks_of
from wheelsched.client import Client

ON_MACHINES = "not run: except on "


class Operator:
    """Has a root shell on each machine. They share the home directory `home`, which stands for copying the secrets."""

    url = "https://10.0.0.1:8080"

    def __init__(self, home, shells):
        self._home, self._shells, self._numbers = home, shells, itertools.count()

    def follow(self, page, at=""):
        """Paste a page's commands. Only the machine's own facts and the time to restore to are filled in."""
        blocks = [block for block in all_blocks_of(ROOT / page) if block.remark.startswith(ON_MACHINES)]
        assert blocks
        everywhere = list(self._shells)
        turns = {"one test machine": [[1]], "each test machine": [everywhere], "each test machine in turn": [[n] for n in everywhere]}
        for block in blocks:
            for machines in turns[block.remark.removeprefix(ON_MACHINES)]:
                self.run(block.text.replace("2026-11-05T09:00:00Z", at), machines)

    def run(self, commands, machines=None):
        mark = f"finished step {next(self._numbers)}."
        if len(self._shells) == 1:
            commands = re.sub(r",https://\S+", "", commands).replace("three-machines", "production")
        for number in machines or self._shells:
            own = commands.replace("NODE=n1 ADDRESS=10.0.0.1", f"NODE=n{number} ADDRESS=10.0.0.{number}")
            self._shells[number].paste(f"{{ {self.adapt(own)}\n}} </dev/null\necho {mark}\n")
        for number in machines or self._shells:
            self._shells[number].wait_for(re.escape(mark))

    def adapt(self, commands):
        """Return the commands as they are pasted. A subclass fills in the facts of its site."""
        return commands

    def client(self, token, **options):
        secrets = self._home / "wheelsched-secrets"
        return Client(self.url, ca_file=secrets / "ca.pem", token_file=secrets / token, retries=20, **options)
