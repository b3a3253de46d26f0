"""Fail unless every voting member is up. The chart runs this before an upgrade, in an image of any release."""

import json
import sys

from wheelsched.client import Client
from wheelsched.core.errors import WheelschedError

REMEDY = "repair that first, or skip this check with `helm upgrade --no-hooks`"

try:
    with Client(timeout_s=10) as client:
        members = json.loads(client.request("GET", "/v1/cluster"))["nodes"]
except WheelschedError as error:
    sys.exit(f"cannot list the cluster's members: {error}; {REMEDY}")
# A joining member has no vote, and may be waiting for this upgrade to create its pod.
voters = [member for member in members if member["state"] in ("active", "draining") and not member.get("standby")]
if down := [member["id"] for member in voters if not member["up"]]:
    sys.exit(f"a rollout could stop the cluster, because these members are down: {', '.join(down)}; {REMEDY}")
