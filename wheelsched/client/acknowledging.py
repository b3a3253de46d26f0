"""The request that acknowledges some attempts and completes others."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from wheelsched.client.aio import Completion, _AcknowledgementResult, _encode_completions, _Ended
from wheelsched.client.calls import decoded
from wheelsched.client.transport import Transport
from wheelsched.client.types import Completed, RunningAttempt
from wheelsched.core.errors import WheelschedError


class _AcknowledgedAndCompleted(msgspec.Struct):
    results: list[_AcknowledgementResult]
    completion_results: list[_Ended]


async def acknowledge_and_complete(
    transport: Transport, tokens: Sequence[str], completions: Sequence[Completion]
) -> tuple[list[RunningAttempt | WheelschedError], list[Completed | WheelschedError]]:
    """Do `acknowledge_many` and `complete_many` in one request, for the Celery transport."""
    acknowledgements = msgspec.json.encode([{"token": token} for token in tokens])
    body = b'{"acknowledgements":%b,"completions":[%b]}' % (acknowledgements, b",".join(_encode_completions(completions)))
    answer = await transport.call("POST", "/v1/attempts:acknowledge", body=body)
    both = decoded(answer.body, _AcknowledgedAndCompleted)
    acknowledged, completed = [each.value() for each in both.results], [each.value() for each in both.completion_results]
    if (len(acknowledged), len(completed)) != (len(tokens), len(completions)):
        raise WheelschedError("the server did not return one result for each acknowledgement and completion")
    transport.leave_if_unavailable(answer, (*acknowledged, *completed))
    return acknowledged, completed
