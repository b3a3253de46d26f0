"""Fields of flows, schedules, callbacks and tenants that format 1 cannot store."""

from __future__ import annotations

from tests.support.scheduling import scheduling

FLOW = {"queue": "q", "tasks": {"a": {}}}
REQUESTS = [
    ("POST", "/v1/jobs", FLOW | {"tasks": {"a": {}, "b": {"after": ["a"], "when": "failed"}}}),
    ("POST", "/v1/jobs", {"queue": "q", "target": {"type": "http", "url": "http://127.0.0.1:9/", "body": ""}}),
    ("PUT", "/v1/schedules/s", {"job_template": FLOW, "max_concurrency": 1}),
    ("PUT", "/v1/schedules/s", {"job_template": FLOW, "skip_dates": ["2027-12-25"]}),
    ("PUT", "/v1/tenants/t", {"reject_credentials": True}),
]


async def test_they_are_unavailable_until_the_cluster_has_switched_but_their_defaults_are_accepted() -> None:
    async with scheduling(settings={"cluster": {"format_max": 1}}) as api:
        for request in REQUESTS:
            assert (await api.refused(*request))[:2] == (503, "unavailable"), request
        await api.put("s", skip_dates=[], job_template=FLOW)
        await api.good("PUT", "/v1/tenants/t", {"reject_credentials": False})
