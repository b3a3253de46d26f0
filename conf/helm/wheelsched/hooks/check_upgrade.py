"""Lets an upgrade start if the cluster can reach the new values one pod at a time. If a check cannot tell, it warns and passes.

The chart joins this file and those that it imports into one script, without their relative imports. That runs in the image of any
release, so whatever an older release lacks is imported inside the check that needs it.
"""

import json
import os
import sys
import time
from collections.abc import Iterator
from typing import Any, Final

from .configuration import Configuration
from .member_checks import check_members_stay, rollout_blockers
from .peer_checks import check_certificate, check_cluster_secret, check_data_location, check_domain, check_tls_mode
from .startup_checks import check_format, check_listeners, check_settings, check_stored_data

# An election or a burst of writes should not fail the upgrade.
CHECK_COUNT: Final = 4


def run_check(subject: str, check: Iterator[str]) -> Iterator[str]:
    try:
        yield from check
    except Exception as error:
        print(f"warning: could not fully check {subject}: {error}", flush=True)


def fetch_cluster() -> Any:
    from wheelsched.client import Client

    with Client(timeout_s=10) as client:
        return json.loads(client.request("GET", "/v1/cluster"))


def check_values(new: Configuration, running: Configuration | None, probe: dict[str, Any]) -> Iterator[str]:
    yield from run_check("the settings", check_settings(new))
    yield from run_check("the ports", check_listeners(new, running, probe))
    if new.replicas == 1 or (running and running.replicas == 1):
        return
    yield from run_check("TLS", check_tls_mode(new, running, os.environ["WHEELSCHED_URL"].split(",")[0]))
    if running is None:
        print("warning: the old and new values were not compared, because a rollout is unfinished or no pod is ready", flush=True)
        return
    yield from run_check("the certificate", check_certificate(new, running))
    yield from run_check("the cluster secret", check_cluster_secret(new, running))
    yield from run_check("the data directory", check_data_location(new, running))
    yield from run_check("clusterDomain", check_domain(new, running))


def check_cluster(new: Configuration, running: Configuration | None, ready_count: int | None) -> Iterator[str]:
    cluster = fetch_cluster()
    yield from run_check("the members' pods", check_members_stay(new, cluster))
    yield from run_check("the stored data", check_stored_data(new, running, cluster))
    yield from run_check("the data format", check_format(new, cluster))
    if ready_count == 0 and not any(group["leader"] for group in cluster["groups"]):
        return  # the cluster is down already, and this upgrade may be the repair
    for _ in range(CHECK_COUNT - 1):
        if not rollout_blockers(new, cluster):
            return
        time.sleep(1)
        cluster = fetch_cluster()
    if blockers := rollout_blockers(new, cluster):
        yield f"a rollout could stop the cluster, because {'; '.join(blockers)}; repair that first"


def find_problems(plan: dict[str, Any]) -> list[str]:
    """Return the reasons to reject the upgrade that templates/upgrade-check.yaml describes in `plan`."""
    new = Configuration(**plan["new"])
    running = Configuration(**plan["running"]) if "running" in plan else None
    if problems := list(check_values(new, running, plan["probe"])):
        return problems
    return list(run_check("the members", check_cluster(new, running, plan.get("readyCount"))))


if __name__ == "__main__" and (reasons := find_problems(json.loads(sys.argv[1]))):
    sys.exit("\n- ".join(["The upgrade was rejected, and nothing has changed. `helm upgrade --no-hooks` skips this check.", *reasons]))
