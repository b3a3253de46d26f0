"""Writes conf/grafana/wheelsched.json from the table below: python docs/draw_dashboard.py"""

import json
from pathlib import Path
from typing import Any

FILE = Path(__file__).resolve().parents[1] / "conf/grafana/wheelsched.json"
SOURCE = {"type": "prometheus", "uid": "${datasource}"}
PANELS_A_LINE, WIDTH, HEIGHT = 4, 6, 8
QUEUE = "tenant, queue"

Query = tuple[str, str]  # expression, the labels that tell its series apart


def series(name: str, by: str = "", *matchers: str) -> str:
    chosen = ('tenant=~"$tenant"', 'queue=~"$queue"') if by == QUEUE else ()
    return name + "{" + ", ".join(('job="$job"', *chosen, *matchers)) + "}"


def gauge(how: str, name: str, by: str, *matchers: str) -> Query:
    return f"{how} by ({by}) ({series(name, by, *matchers)})", by


def rate(name: str, by: str, *matchers: str) -> Query:
    return f"sum by ({by}) (rate({series(name, by, *matchers)}[$__rate_interval]))", by


def p99(name: str, by: str) -> Query:
    # Five minutes, as the alerts have it: there is one canary a minute.
    return f"histogram_quantile(0.99, sum by (le, {by}) (rate({series(name + '_bucket')}[5m])))", by


def late_share(by: str) -> Query:
    matchers = ['tenant=~"$tenant"'] if by == "tenant" else []
    late, started = (series(f"wheelsched_{by}_{kind}_starts_total", by, *matchers) for kind in ("late", "first"))
    # A tenant without starts would otherwise be NaN.
    return f"topk(10, sum by ({by}) (rate({late}[5m])) / (sum by ({by}) (rate({started}[5m])) > 0))", by


def oldest(name: str, by: str) -> Query:
    return f"time() - min by (job) ({gauge('max', name, by)[0]})", "job"


ROWS: dict[str, list[tuple[str, str, Query]]] = {
    "Lateness": [
        ("Lateness, p99", "s", p99("wheelsched_lateness_seconds", "class")),
        ("Lateness of canaries, p99", "s", p99("wheelsched_canary_lateness_seconds", "instance")),
        ("Longest time without a canary", "s", oldest("wheelsched_canary_success_timestamp_seconds", "job, group")),
        ("Dispatch lag", "s", gauge("max", "wheelsched_dispatch_lag_seconds", "instance")),
        ("Starts over 1 s late, worst ten tenants", "percentunit", late_share("tenant")),
        ("Starts over 5 s late, by priority", "percentunit", late_share("priority")),
    ],
    "Jobs": [
        ("Jobs created", "ops", rate("wheelsched_jobs_created_total", "job")),
        ("Attempts finished", "ops", rate("wheelsched_attempts_total", "outcome")),
        ("Unfinished jobs", "short", gauge("sum", "wheelsched_queue_depth", "status")),
        ("Run time, p99", "s", p99("wheelsched_run_duration_seconds", "job")),
        ("Schedules", "short", gauge("sum", "wheelsched_schedules", "state")),
        ("Occurrences skipped", "ops", rate("wheelsched_occurrences_skipped_total", "reason")),
        ("HTTP callbacks", "ops", rate("wheelsched_callback_requests_total", "outcome")),
        ("Open circuit breakers", "short", gauge("sum", "wheelsched_breaker_open", "instance")),
    ],
    "Queues (top ten in each panel)": [
        ("Queued", "short", gauge("sum", "wheelsched_queue_depth", QUEUE, 'status="QUEUED"')),
        ("Oldest due job", "s", gauge("max", "wheelsched_queue_oldest_age_seconds", QUEUE)),
        ("Running", "short", gauge("sum", "wheelsched_queue_depth", QUEUE, 'status="RUNNING"')),
        ("Waiting workers", "short", gauge("sum", "wheelsched_queue_waiting_workers", QUEUE)),
        ("Succeeded", "ops", rate("wheelsched_jobs_finished_total", QUEUE, 'status="SUCCEEDED"')),
        ("Died", "ops", rate("wheelsched_jobs_finished_total", QUEUE, 'status="DEAD"')),
        ("Dead letters", "short", gauge("sum", "wheelsched_dead_letters", QUEUE)),
        ("Paused", "short", gauge("max", "wheelsched_queue_paused", QUEUE)),
    ],
    "Nodes": [
        ("Ready", "short", gauge("min", "wheelsched_ready", "instance")),
        ("CPU", "percentunit", rate("process_cpu_seconds_total", "instance")),
        ("Memory", "bytes", gauge("max", "process_resident_memory_bytes", "instance")),
        ("Event loop lag", "s", gauge("max", "wheelsched_loop_lag_seconds", "instance")),
        ("Requests", "reqps", rate("wheelsched_http_requests_total", "status")),
        ("fsync, p99", "s", p99("wheelsched_fsync_seconds", "instance")),
        ("Data on disk", "bytes", gauge("max", "wheelsched_store_bytes", "instance")),
        ("Free disk", "bytes", gauge("min", "wheelsched_disk_free_bytes", "instance")),
    ],
    "Cluster": [
        ("Groups led", "short", gauge("max", "wheelsched_groups_led", "instance")),
        ("Groups without a leader", "short", gauge("max", "wheelsched_groups_without_leader", "instance")),
        ("Elections", "ops", rate("wheelsched_raft_elections_total", "instance")),
        ("Commit, p99", "s", p99("wheelsched_commit_latency_seconds", "instance")),
        ("Follower lag, in log entries", "short", gauge("max", "wheelsched_replica_lag_entries", "instance")),
        ("Standby lag", "s", gauge("max", "wheelsched_standby_lag_seconds", "instance")),
        ("Groups that depend on one zone", "short", gauge("max", "wheelsched_groups_at_zone_risk", "job")),
        ("Peers connected", "short", gauge("sum", "wheelsched_peer_up", "instance")),
        ("Clock offsets", "s", gauge("max", "wheelsched_clock_offset_seconds", "instance, peer")),
        ("Age of the last backup", "s", oldest("wheelsched_backup_success_timestamp_seconds", "job")),
    ],
}


def graph(title: str, unit: str, query: Query) -> dict[str, Any]:
    expression, by = query
    legend = " / ".join("{{" + label + "}}" for label in by.split(", "))
    return {
        "type": "timeseries",
        "title": title,
        "datasource": SOURCE,
        "fieldConfig": {"defaults": {"unit": unit}, "overrides": []},
        "targets": [{"refId": "A", "expr": f"topk(10, {expression})" if by == QUEUE else expression, "legendFormat": legend}],
    }


def panels() -> list[dict[str, Any]]:
    found, top = [], 0
    for title, row in ROWS.items():
        found.append({"type": "row", "title": title, "collapsed": False, "panels": [], "gridPos": {"x": 0, "y": top, "w": 24, "h": 1}})
        for place, panel in enumerate(row):
            line, column = divmod(place, PANELS_A_LINE)
            found.append(graph(*panel) | {"gridPos": {"x": column * WIDTH, "y": top + 1 + line * HEIGHT, "w": WIDTH, "h": HEIGHT}})
        top += 1 + (line + 1) * HEIGHT
    return [{"id": number, **panel} for number, panel in enumerate(found, 1)]


def variable(name: str, of: str) -> dict[str, Any]:
    return {"type": "query", "name": name, "datasource": SOURCE, "query": f"label_values({of}, {name})", "refresh": 2, "sort": 1}


def drawn() -> str:
    many = {"multi": True, "includeAll": True, "allValue": ".*", "current": {"text": "All", "value": "$__all"}}
    variables = [
        {"type": "datasource", "name": "datasource", "query": "prometheus"},
        variable("job", "wheelsched_build_info"),
        variable("tenant", series("wheelsched_dead_letters")) | many,
        variable("queue", series("wheelsched_dead_letters", "", 'tenant=~"$tenant"')) | many,
    ]
    dashboard = {
        "uid": "wheelsched",
        "title": "wheelsched",
        "description": "Generated by docs/draw_dashboard.py.",
        "schemaVersion": 39,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-3h", "to": "now"},
        "templating": {"list": variables},
        "panels": panels(),
    }
    return json.dumps(dashboard, indent=1) + "\n"


if __name__ == "__main__":
    FILE.write_text(drawn(), encoding="utf-8")
