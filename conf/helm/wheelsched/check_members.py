"""Fail if a voting member is down. The chart runs this before an upgrade, in an image of any release."""

import json
import sys

from wheelsched.client import Client
from wheelsched.client.transport import Unreachable
from wheelsched.core.errors import Unauthenticated, WheelschedError

REMEDY = "repair that first, or skip this check with `helm upgrade --no-hooks`"

try:
    with Client(timeout_s=10) as client:
        members = json.loads(client.request("GET", "/v1/cluster"))["nodes"]
except (Unreachable, Unauthenticated) as error:
    # This upgrade may change the token or the CA, or a network policy may exclude this pod. If no node runs, a rollout does no harm.
    print(f"the members were not checked: {error}")
    sys.exit()
except WheelschedError as error:
    sys.exit(f"cannot list the cluster's members: {error}; {REMEDY}")
# A joining member has no vote, and may be waiting for this upgrade to create its pod.
voters = [member for member in members if member["state"] in ("active", "draining") and not member.get("standby")]
if down := [member["id"] for member in voters if not member["up"]]:
    sys.exit(f"a rollout could stop the cluster, because these members are down: {', '.join(down)}; {REMEDY}")
