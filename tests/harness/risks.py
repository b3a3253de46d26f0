"""Reads the `risks` of `GET /v1/cluster`."""

# The other kinds come and go while nodes restart, or depend on the machine that runs the test.
PLACEMENT_CODES = {"zone-risk", "machine-risk", "zone-unset", "replication-factor", "too-few-groups", "data-lost", "node-abandoned"}


def risk_details(status, *codes):
    return [risk["detail"] for risk in status["risks"] if risk["code"] in codes]


def placement_risks(status):
    """Return the sentences about where the replicas are, and about the members that have lost theirs."""
    return risk_details(status, *PLACEMENT_CODES)
