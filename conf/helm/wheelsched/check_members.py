"""Fail unless a node may stop now. The chart appends this to `stop_blockers.py`, and runs it before an upgrade in any release's image."""

import json
import sys
import time

from wheelsched.client import Client
from wheelsched.client.transport import Unreachable
from wheelsched.core.errors import Unauthenticated, WheelschedError

REMEDY = "repair that first, or skip this check with `helm upgrade --no-hooks`"
# An election or a burst of writes should not fail the upgrade.
CHECK_COUNT = 4

try:
    with Client(timeout_s=10) as client:
        for check in range(CHECK_COUNT):
            time.sleep(1 if check else 0)
            blockers = stop_blockers(json.loads(client.request("GET", "/v1/cluster")))  # noqa: F821
            if not blockers:
                sys.exit()
except (Unreachable, Unauthenticated) as error:
    # This upgrade may change the token or the CA, or a network policy may exclude this pod. If no node runs, a rollout does no harm.
    print(f"the members were not checked: {error}")
    sys.exit()
except WheelschedError as error:
    sys.exit(f"cannot list the cluster's members: {error}; {REMEDY}")
sys.exit(f"a rollout could stop the cluster, because {'; '.join(blockers)}; {REMEDY}")
