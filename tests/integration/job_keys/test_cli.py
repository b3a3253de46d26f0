"""Job keys in commands."""

from __future__ import annotations

from tests.harness.commands import Call, ScriptedNode

JOB = {"job_id": "job_2", "queue": "q", "status": "QUEUED", "fire_at": "2026-01-01T00:00:00Z", "job_key": "a b"}


def test_create_sends_the_key_and_says_what_became_of_the_conflict(call: Call, fake: ScriptedNode) -> None:
    for mode, status, fields, words in (
        ("keep", 200, {"conflict": "kept"}, "in queue q, which already had the job key"),
        ("replace", 201, {"replaced": ["job_1"]}, "in queue q, replacing job_1"),
    ):
        fake.answers["POST", "/v1/jobs"] = (status, JOB | fields)
        code, out, _ = call("jobs", "create", "q", "--job-key", "a b", "--on-conflict", mode, "--url", fake.url)
        assert (code, fake.asked[-1][2]) == (0, {"queue": "q", "job_key": "a b", "on_conflict": mode})
        assert words in " ".join(out.split())


def test_cancel_by_key_sends_a_filter_of_only_the_queue_and_the_key(call: Call, fake: ScriptedNode) -> None:
    fake.answers["POST", "/v1/jobs:cancel"] = (200, {"matched": 1, "is_exact": True, "changed": 1, "refused": {}, "next_cursor": None})
    assert call("jobs", "cancel", "--queue", "q", "--job-key", "a b", "--yes", "--url", fake.url)[0] == 0
    assert fake.asked[-1][2] == {"filter": {"queue": "q", "job_key": "a b"}}


def test_the_options_for_debouncing_pacing_pausing_and_retrying_reach_the_node(call: Call, fake: ScriptedNode) -> None:
    queue = {"name": "q", "settings": {}, "pause": {"at": "2026-01-01T00:00:00Z", "until": "2026-01-01T00:10:00Z"}}
    fake.answers["POST", "/v1/jobs"] = (201, JOB)
    fake.answers |= dict.fromkeys([("PATCH", "/v1/queues/q"), ("POST", "/v1/queues/q:pause")], (200, queue))
    for command, fields in (
        ("jobs create q --job-key k --on-conflict replace --max-delay 5m", {"max_delay_s": 300}),
        ("jobs create q --retry-for 1d", {"retry": {"for_s": 86_400}}),
        ("queues set q --rate-per-key 30/m --retry 2h,1s", {"rate_per_key_per_s": 0.5, "retry": {"for_s": 7_200, "initial_backoff_s": 1}}),
        ("queues pause q --for 10m", {"for_s": 600}),
    ):
        code, out, _ = call(*command.split(), "--url", fake.url)
        assert code == 0 and fields.items() <= fake.asked[-1][2].items()
    assert out == "q: paused until 2026-01-01T00:10:00Z\n"
