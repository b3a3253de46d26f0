"""Fuzzes the compiled request parsers and the SDK's response reader. `make fuzz` builds the former with AddressSanitizer and runs this.

An input's first byte chooses a parser, and the rest is a message. Besides a memory error, the run fails if a parser accepts something
that its plain equivalent reads differently. libFuzzer then saves the input in `build/fuzz/`.
"""

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

import atheris

from tests.contract import test_native_heads as heads
from tests.harness.isolation import isolate_network
from tests.integration.jobs import test_batches as batches
from tests.unit.client import test_http1 as responses
from wheelsched.api.codec.idempotency import plain_canonical
from wheelsched.client.http1 import ResponseReader

NATIVE = batches.BATCHES
BODY_BYTES_MAX = 100_000


def check_head(data):
    async def compare():
        heads.is_taken(data)

    if (found := heads.native.read_head(data)) is not None and found[-1] < BODY_BYTES_MAX:
        RUNNER.run(compare())


def check_job(data):
    batches.check(batches.lone_scanned, batches.uncompiled(batches.lone_scanned), "/v1/jobs", data)


def check_jobs(data):
    batches.check(batches.batch_scanned, batches.uncompiled(batches.batch_scanned), "/v1/jobs:batch", data)


def check_completions(data):
    batches.check(batches.ends_scanned, batches.uncompiled(batches.ends_scanned), "/v1/attempts:complete", data)


def check_canonical_form(data):
    try:
        form = NATIVE.canonical(data)
    except ValueError:
        return
    with suppress(UnicodeDecodeError):  # A node rejects such a body before it asks for the form.
        data.decode()
        assert form == plain_canonical(data)


def check_response(data):
    responses.check_any_bytes(data[3:], data[:3])


CHECKS = (check_response, check_head, check_job, check_jobs, check_completions, check_canonical_form)
RUNNER = asyncio.Runner()


def seeds():
    """Yield each check with valid and nearly valid requests, from the tables of the parsers' tests."""
    yield from ((check_response, "\x05\x20\x40" + data.decode("latin-1")) for data in responses.RESPONSES)
    yield check_head, heads.HEAD.decode()
    for name, values in batches.JOB_VALUES.items():
        for value in values or batches.VALUES:
            job = f'{{"queue":"mail","{name}":{value}}}'
            yield from ((check_job, job), (check_canonical_form, job))
            yield check_jobs, f'{{"jobs":[{job},{job[:-1]},"idempotency_key":"k"}}],"spread_s":1}}'
    for name, values in batches.END_VALUES.items():
        for value in values or batches.VALUES:
            yield check_completions, f'{{"completions":[{{"token":"{batches.TOKEN}","outcome":"succeeded","{name}":{value}}}]}}'


def fuzz_one(data):
    if data:
        CHECKS[data[0] % len(CHECKS)](data[1:])


if __name__ == "__main__":
    isolate_network()
    for number, (check, request) in enumerate(seeds()):
        (Path(sys.argv[1]) / f"seed-{number}").write_bytes(bytes([CHECKS.index(check)]) + request.encode())
    for method in (ResponseReader.feed, ResponseReader._parse, ResponseReader._end_stream, ResponseReader.on_headers_complete):
        atheris.instrument_func(method)
    atheris.Setup([*sys.argv, "-max_len=8192", "-print_final_stats=1", "-verbosity=0"], fuzz_one)
    atheris.Fuzz()
