"""Run the drill, and exit with 1 if its audit finds a violation."""

from __future__ import annotations

import argparse
import shlex
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import pytest

from tests.drill import report, resources
from tests.drill.audit import audit
from tests.drill.name_servers import use_own_name_servers
from tests.harness.isolation import isolate_network
from tests.harness.seeds import fresh_seed
from tests.harness.typescript import need_node


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.drill", description=__doc__)
    parser.add_argument("--seed", type=int, default=fresh_seed(1_000_000), help="chooses the actions and their order (default: a new one)")
    parser.add_argument("--minutes", type=float, default=2.5, help="how long to go on with actions; each happens at least once")
    parser.add_argument(
        "--retention", type=int, default=0, metavar="SECONDS", help="delete jobs this soon, and check that resources level off"
    )
    parser.add_argument(
        "--folder", type=Path, help="a new folder to keep the record, logs and data in (default: kept only after a failure)"
    )
    parser.add_argument("--only", nargs="+", metavar="ACTION", help="play only these functions of actions.py and disasters.py")
    options = parser.parse_args()
    isolate_network(fresh=True)
    try:
        use_own_name_servers()
    except OSError as error:
        parser.exit(2, f"error: the drill needs Linux's network and mount namespaces: {error}\n")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("the drill was terminated"))  # so that its processes are stopped
    # These are imported only now, because a process that has threads cannot isolate itself.
    from tests.drill.disasters import DISASTERS
    from tests.drill.run import ACTION_NAMES, run_drill

    names = (*ACTION_NAMES, *DISASTERS)
    if unknown := set(options.only or ()) - set(names):
        parser.error(f"there is no action {min(unknown)}; choose from {', '.join(names)}")
    try:
        need_node()
        folder = (options.folder or Path(tempfile.mkdtemp(prefix="drill-"))).resolve()
        folder.mkdir(parents=True, exist_ok=options.folder is None)
        print(f"seed {options.seed}; the record and the logs are in {folder}", flush=True)
        evidence = run_drill(folder, options.seed, options.minutes, options.only or names, options.retention)
    except (pytest.skip.Exception, pytest.fail.Exception, FileExistsError) as error:
        parser.exit(2, f"error: {error}\n")
    findings = audit(evidence)
    has_failed = any(findings.values())
    if has_failed:
        print(*report.failure(evidence, findings), sep="\n")
    print(*report.table(evidence, findings), sep="\n")
    if samples := evidence.of_kind["resources"]:
        growing = resources.still_growing(samples)
        print(*resources.table(samples), *(f"  still growing: {name}" for name in growing), sep="\n")
        has_failed |= bool(growing)
    if has_failed:
        variables = {
            "SEED": options.seed,
            "MINUTES": f"{options.minutes:g}",
            "RETENTION": options.retention or None,
            "ONLY": options.only and " ".join(options.only),
        }
        assignments = (f"{name}={shlex.quote(str(value))}" for name, value in variables.items() if value is not None)
        print("\nFAILED. To play the same actions again: make drill", *assignments)
    elif options.folder is None:
        shutil.rmtree(folder)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
