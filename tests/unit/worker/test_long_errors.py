"""An error that is too long for a node keeps its frames, and shows where it was cut."""

import traceback

import pytest

from wheelsched.celery.messages import describe_failure
from wheelsched.client.encoding import encode_json
from wheelsched.core.limits import ERROR_BYTES_MAX
from wheelsched.leasing.error_text import fit_traceback
from wheelsched.worker import Fatal
from wheelsched.worker.attempt.failures import PortableError
from wheelsched.worker.outcomes import describe, failed

TEXTS = {"line": "x" * 3_000, "lines": "SELECT 1,\n" * 10_000, "wide": "語" * 3_000, "escaped": "\0\ud800" * 3_000}


def query(text):
    raise LookupError(f"inner {text}")


def handle(text, wrap):
    try:
        query(text)
    except LookupError as cause:
        raise wrap(f"outer {text}", cause) from cause


def raised(text, wrap=lambda message, _: ValueError(message)):
    with pytest.raises(Exception) as caught:
        handle(text, wrap)
    return caught.value


def describe_for_celery(error):
    return describe_failure(type(error).__name__, str(error), "".join(traceback.format_exception(error)))


@pytest.mark.parametrize("describe", [describe, describe_for_celery])
@pytest.mark.parametrize("text", TEXTS.values(), ids=TEXTS)
def test_a_long_message_gives_way_to_the_frames(text, describe):
    described = describe(raised(text))
    assert len(encode_json(described)) <= ERROR_BYTES_MAX
    assert described["message"].startswith("outer") and described["message"].endswith("…")
    assert all(part in described["traceback"] for part in ("in handle", "ValueError: outer", "…"))
    if text.isascii():
        assert all(part in described["traceback"] for part in ("in query", "LookupError: inner", "the direct cause"))


def test_the_members_of_a_group_keep_their_frames():
    described = describe(raised(TEXTS["line"], lambda _, cause: ExceptionGroup("several", [cause])))
    assert "|   File" in described["traceback"] and "in query" in described["traceback"]


def test_the_log_of_a_pool_process_keeps_the_frames():
    assert "in query" in PortableError(raised(TEXTS["lines"])).args[2]


def test_a_short_error_is_unchanged_and_other_cuts_are_marked():
    error = raised("short")
    assert describe(error)["traceback"] == "".join(traceback.format_exception(error))
    frames = "".join(f'  File "a.py", line {line}, in f\n    f()\n' for line in range(500))
    assert (fitted := fit_traceback(frames, 1_000)).startswith("…") and frames.endswith(fitted[1:]) and len(fitted) > 700
    assert failed("token", Fatal("x" * 5_000)).error == "x" * 999 + "…"
