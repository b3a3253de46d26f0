"""The drill's healthy phase: before any fault, the application does a month's work, and no process may log a warning."""

from __future__ import annotations

import re
from typing import Final

from tests.drill.deployment import TENANTS, Deployment
from tests.drill.operators import Operator

_WARNING: Final = re.compile(
    r'"level": ?"(warning|error|critical)"|\[(warning|error|critical) *\]|\b(WARN|WARNING|ERROR|CRITICAL)\b|Warning: |^wheelsched: '
)


def run_healthy_phase(deployment: Deployment, operator: Operator) -> None:
    """Record the warnings that the nodes log during a monthly run of each tenant, and that the application has logged since it started."""
    record, nodes = deployment.record, deployment.cluster.nodes
    record.add("action", name="Run a month without any fault")
    since, offsets = record.count(), {name: len(node.log()) for name, node in nodes.items()}
    for tenant in TENANTS:
        run = operator.start_month(tenant)
        summary = next(event.reference for event in record.events(since) if event.job == run.job_id and "summary" in str(event.reference))
        deployment.wait("a month ends", lambda summary=summary: record.find(since, kind="started", reference=summary))
    logs = {name: node.log()[offsets[name] :] for name, node in nodes.items()}
    for name, log in (logs | {process.name: process.log_since_start() for process in deployment.processes}).items():
        for line in filter(_WARNING.search, log.splitlines()):
            record.add("warned", name=name, text=line[:500])
