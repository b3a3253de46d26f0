"""The labels by which the SDKs know what a job is. Replacing a job's or a schedule's labels keeps them."""

from __future__ import annotations

from collections.abc import Mapping


def with_own_labels(labels: Mapping[str, str], current: Mapping[str, str]) -> dict[str, str]:
    """Return `labels` and those of `current` that name the job's handler, or belong to an integration."""
    own = {name: value for name, value in current.items() if name == "task" or name.startswith(("wheelsched.", "django."))}
    return {**own, **labels}
