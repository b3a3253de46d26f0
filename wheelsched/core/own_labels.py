"""The labels by which the SDKs know what a job is. Replacing a job's or a schedule's labels keeps them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from wheelsched.core.limits import LABELS_MAX

# What JSON does not keep of the job's payload, such as a time's zone. It goes wherever the payload goes.
# It has the payload's checksum, against which a reader could test guesses, so it is also hidden wherever the payload is.
DETAILS_LABEL: Final = "wheelsched.details"
# This comes before the checksum of details that were found without a type. Nobody has asked for those, so they never make a request fail.
UNTYPED: Final = "untyped"


def with_own_labels(labels: Mapping[str, str], current: Mapping[str, str]) -> dict[str, str]:
    """Return `labels` and those of `current` that name the job's handler, or belong to an integration."""
    own = {name: value for name, value in current.items() if name == "task" or name.startswith(("wheelsched.", "django."))}
    return {**own, **labels}


def with_payload_details(labels: Mapping[str, str], details: str) -> dict[str, str]:
    """Return `labels` with the `details` of a new payload in place of the old one's. An empty text stands for none."""
    others = {name: value for name, value in labels.items() if name != DETAILS_LABEL}
    return {**others, DETAILS_LABEL: details} if details else others


def labels_after_change(current: Mapping[str, str], labels: Mapping[str, str] | None, details: str | None) -> dict[str, str]:
    """Return all the labels of a job or a template that gets new `labels`, a payload with new `details`, or both. None changes nothing."""
    merged = dict(current) if labels is None else with_own_labels(labels, current)
    if DETAILS_LABEL in (labels or ()):
        return merged
    if details is not None:
        merged = with_payload_details(merged, details)
    is_optional = details is not None or merged.get(DETAILS_LABEL, "").startswith(UNTYPED)
    return with_payload_details(merged, "") if is_optional and len(merged) > LABELS_MAX else merged
