"""The compiled and the plain code render the claim of a redriven job alike."""

import json

from tests.harness.skips import compiled_or_skip
from wheelsched.api.codec import responses
from wheelsched.api.codec.fast_path import claimed_json
from wheelsched.model.rows import ClaimedJob, JobSpec, JobState

compiled_or_skip("batches")


def test_both_render_attempt_base_unless_it_is_zero():
    states = [
        JobState(bytes(16), 2, 1, "acme", "mail", 0, 0, 1_000, 1_000, 1_000, False, attempt=attempt, attempt_base=base)
        for attempt, base in ((1, 0), (2, 0), (2, 1), (7, 6))
    ]
    claimed = [ClaimedJob(state, JobSpec(), b"null") for state in states]
    assert claimed_json(claimed) == b'{"jobs":[' + b",".join(map(responses.claimed_job_json, claimed)) + b"]}"
    assert [job.get("attempt_base") for job in json.loads(claimed_json(claimed))["jobs"]] == [None, None, 1, 6]
