"""Server code leaves the pacing of its loops to the pacer."""

import ast
import importlib
from pathlib import Path

import pytest

import wheelsched

ROOT = Path(wheelsched.__file__).parent
SERVER = ("api", "node", "services", "scheduler", "cluster")
# A longer sleep is an interval between passes or retries, not a way to yield.
YIELD_S_MAX = 0.01
EXCEPTIONS = {
    "The fair queue has admitted this request, which may create or complete precise jobs.": """
        api/codec/batch_items api/codec/create_requests api/codec/credential_detection api/handlers/attempts
        api/handlers/create_jobs api/handlers/schedules
    """,
    "Due jobs are waiting for this loop.": """
        cluster/replication/multi_raft scheduler/claims/broker scheduler/firing/fire_loop scheduler/firing/timer_loader
        scheduler/parking/job_key_rate scheduler/shares/limit_shares scheduler/schedules/occurrences scheduler/upkeep/ready_queue_refill
    """,
    "It lets the appends leave before an fsync that every write waits for.": "cluster/replication/log_writer",
    "A sink must keep up with the jobs whose events it delivers.": "services/events/sender",
    "It polls for a change, and does no work in between.": """
        api/app cluster/membership/admin cluster/routing/settings_updates node/canaries
    """,
    "It waits for the clock's next millisecond, and its callers pace the writes.": "api/codec/selection/bulk_order",
    "It runs in a command or a thread, not on a node's loop.": "services/backup/continuous/rebuild services/backup/format",
}


def yields_by_itself(source, constants):
    def is_short(delay):
        if isinstance(delay, ast.IfExp):
            return is_short(delay.body) or is_short(delay.orelse)
        value = delay.value if isinstance(delay, ast.Constant) else constants.get(ast.unparse(delay))
        return isinstance(value, int | float) and value < YIELD_S_MAX

    calls = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call) and node.args]
    return any(ast.unparse(call.func).endswith("sleep") and is_short(call.args[0]) for call in calls)


@pytest.mark.slow
def test_only_the_listed_modules_yield_without_the_pacer():
    found = set()
    for file in (file for package in SERVER for file in (ROOT / package).rglob("*.py")):
        name, source = file.relative_to(ROOT).with_suffix("").as_posix(), file.read_text(encoding="utf-8")
        if "sleep(" in source and yields_by_itself(source, vars(importlib.import_module("wheelsched." + name.replace("/", ".")))):
            found.add(name)
    assert found == {name for names in EXCEPTIONS.values() for name in names.split()}, "use wheelsched/runtime/pacer.py"


@pytest.mark.parametrize(("delay", "is_found"), [("0", True), ("PAUSE_S", True), ("1 if idle else 0", True), ("1", False)])
def test_the_check_tells_a_yield_from_an_interval(delay, is_found):
    assert yields_by_itself(f"asyncio.sleep({delay})", {"PAUSE_S": 0.002}) is is_found
