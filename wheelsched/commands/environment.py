"""The environment variables that a command gets from its worker and from its job."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import Final

from wheelsched.client.encoding import format_instant
from wheelsched.worker import Fatal, Job

# Any other variable of ours may be a credential. These let a command that has its own token reach the same nodes.
_SHARED: Final = ("WHEELSCHED_URL", "WHEELSCHED_TENANT", "WHEELSCHED_CA_FILE")
_PRIVATE_PREFIXES: Final = ("WHEELSCHED_", "_WHEELSCHED_", "_PYI_")


def inherited_variables() -> dict[str, str]:
    """Return the worker's environment without its credentials, and without what the single executable has set for itself."""
    variables = dict(os.environ)
    if getattr(sys, "frozen", False):
        variables.pop("LD_LIBRARY_PATH", None)
        if "LD_LIBRARY_PATH_ORIG" in variables:
            variables["LD_LIBRARY_PATH"] = variables.pop("LD_LIBRARY_PATH_ORIG")
        for name in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
            if f"_WHEELSCHED_SET_{name}" in variables:
                variables.pop(name, None)
    return {name: value for name, value in variables.items() if name in _SHARED or not name.startswith(_PRIVATE_PREFIXES)}


def check_imported_variables(job: Job, available: Mapping[str, str]) -> None:
    """Raise `Fatal` if the job comes from an import, which stores only the names of variables, and one of those is not available."""
    payload = job.payload if "import" in job.labels else None
    names = payload.get("variables") if isinstance(payload, dict) else None
    if isinstance(names, list) and (missing := [name for name in map(str, names) if name not in available]):
        message = f"the command did not start, because it needs {', '.join(missing)}; set that on the worker, and redrive the job"
        raise Fatal({"type": "VariableMissing", "message": message})


def job_variables(job: Job) -> dict[str, str]:
    """Return the variables that describe an attempt. The node generates all their values."""
    return {
        "WHEELSCHED_JOB_ID": job.job_id,
        "WHEELSCHED_JOB_ATTEMPT": str(job.attempt),
        "WHEELSCHED_JOB_IDEMPOTENCY_KEY": job.idempotency_key,
        "WHEELSCHED_JOB_FENCING_TOKEN": str(job.fencing_token),
        "WHEELSCHED_JOB_FIRE_AT": "" if job.fire_at is None else format_instant(job.fire_at),
    }
