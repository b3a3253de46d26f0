"""Released SDKs look for these phrases in error messages, so they must stay. Today's SDKs need only the phrase or only the field."""

import re

import msgspec
import pytest

from wheelsched.api.server import _tls_required
from wheelsched.client import error_facts
from wheelsched.cluster.routing.meta_gate import STALE
from wheelsched.core.errors import IdempotencyKeyReused, InvalidRequest, from_problem
from wheelsched.core.schemas.problem import problem_of
from wheelsched.model.formats import format_unavailable
from wheelsched.testing import open_test_node


def check(error, phrase, read):
    problem = msgspec.to_builtins(problem_of(error, "req_1"))
    assert re.search(phrase, problem["detail"])
    assert read(from_problem(problem | {"detail": "reworded"}))
    assert read(from_problem({"code": problem["code"], "detail": problem["detail"]}))
    assert not read(from_problem({"code": problem["code"], "detail": "reworded"}))


def test_a_data_format_that_is_too_old():
    check(format_unavailable("a checkpoint", 3, 2), "needs data format", error_facts.needs_newer_format)


def test_plain_http_on_a_tls_port():
    check(_tls_required({}), "requires TLS", error_facts.requires_tls)


@pytest.mark.blocking_allowed
async def test_a_reused_key_and_a_rejected_field():
    async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
        job = await node.client.jobs.create("q", 1, idempotency_key="k")
        with pytest.raises(IdempotencyKeyReused) as reused:
            await node.client.jobs.create("q", 2, idempotency_key="k")
        with pytest.raises(InvalidRequest) as invalid:
            await node.client.jobs.create("q", timeout_s=10**9)
    check(reused.value, f"^{job.job_id}", lambda error: error_facts.existing_job_id(error) == job.job_id)
    check(invalid.value, "timeout_s", lambda error: error_facts.rejects_field(error, "timeout_s"))


def test_a_stale_node_gives_the_reason_that_the_planners_of_other_releases_look_for():
    assert STALE == "this node lacks the cluster's latest settings and tokens"
