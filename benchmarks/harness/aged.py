"""Runs a cluster as it is after a month: jobs, idempotency keys and events expire as fast as they arrive. It has TLS and tokens.

The nodes run a copy of the source with a short retention. The hour between a queue's purges shrinks to that period too. Each purge thus
removes fewer jobs than in production, so a retention below an hour overstates what purging costs.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.harness.common import temporary_directory
from benchmarks.harness.served import served_cluster
from benchmarks.harness.tenant_load import SETTINGS, Credentials
from tests.drill.resources import tree_with_retention
from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses


def aged_tree(source: Path, folder: Path, retention_s: int) -> Path:
    """Copy a source tree into `folder`, with a short retention and one purge in each period. Releases up to 0.5.0 purge in every sweep."""
    path = tree_with_retention(folder, retention_s, source) / "wheelsched/scheduler/upkeep/retention.py"
    path.write_text(re.sub(r"(?m)^(TURNS_PER_RETENTION: Final = ).*", r"\g<1>1", path.read_text()))
    return folder


@contextmanager
def aged_cluster(
    size: int, source: Path, python: str, *, group_count: int, retention_s: int
) -> Iterator[tuple[ClusterProcesses, Credentials]]:
    """Run the nodes. They are aged once they have served a steady load for twice `retention_s`."""
    with temporary_directory() as folder:
        tree, authority, token = aged_tree(source, folder / "tree", retention_s), Authority(folder), secrets.token_hex(32)
        token_file = folder / "admin-token"
        token_file.touch(0o600)
        token_file.write_text(token)
        settings = SETTINGS | {"auth.mode": "token", "auth.admin_token_file": token_file}
        with served_cluster(
            size, tree, balanced=False, group_count=group_count, settings=settings, authority=authority, python=python
        ) as cluster:
            yield cluster, Credentials(authority.client_context(), token)
