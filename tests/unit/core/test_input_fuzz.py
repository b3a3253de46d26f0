"""Any input yields a result or an error that names its place, never a traceback. Set FUZZ_ROUNDS for a longer search."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.support.input_kinds import CRONJOB, KINDS, Kind
from wheelsched.core.durations import parse_duration
from wheelsched.core.errors import InvalidSchedule
from wheelsched.core.instants import parse_instant, parse_timestamp, to_rfc_3339
from wheelsched.core.text_files import TextFileReadError
from wheelsched.core.yaml_documents import load_yaml
from wheelsched.cron import parse, translate

ROUNDS = int(os.environ.get("FUZZ_ROUNDS", "150"))
PIECES = [
    *(character.encode() for character in "\n\r\t\0 \"'\\%#@*?~-/,;:=[]{}&!|<>$.0٣²\u00a0\u2028\ufeff"),
    *b"null true [] {} -1 1e400 1e99999999999999999999 NaN .inf 0x1F 0.0 9999-12-31T23:59:60-23:59 0001-01-01T00:00:00".split(),
    *rb"\ud83c \udc80 \u0000 \UFFFFFFFF !!int !!map !Ref *labels <<: --- L5 H 22-2 */0 @every TZ= {{x}} ${X} ~nobody-here".split(),
    *(b"\xff", b"\xe4", b"\xff\xfe", b"9" * 20, b"9" * 400, b"9" * 5_000, b"[" * 300, b"x" * 300),
]


def damaged(sample: str, seed: str) -> Iterator[bytes]:
    """Yield the sample with a few words or bytes replaced, inserted, removed or repeated."""
    random = Random(seed)
    for _ in range(ROUNDS):
        data = sample.encode()
        for _ in range(random.choice((1, 1, 1, 2, 4))):
            words = [found.span() for found in re.finditer(rb'"[^"\n]*"|[\w.*]+|(?<=: ).*|.*\n', data)]
            at = random.randrange(len(data) + 1)
            start, end = random.choice(words) if words and random.random() < 0.6 else (at, at + random.choice((0, 0, 1, 9)))
            data = data[:start] + random.choice((b"", data[start:end] * 2, *random.choices(PIECES, k=6))) + data[end:]
        yield data


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_a_damaged_file_yields_a_result_or_a_located_error(kind: Kind, tmp_path: Path) -> None:
    file, outcomes = tmp_path / "input", set()
    for data in damaged(kind.sample, kind.name):
        file.write_bytes(data)
        try:
            outcomes.add(hash(repr(kind.read(file))))
        except kind.errors as error:
            message = str(error)
            assert re.search(kind.located, message), data
        except Exception as error:
            error.add_note(f"input: {data!r}")
            raise
    assert len(outcomes) > 1, "the damage never reached the reader's result"


@pytest.mark.parametrize(
    ("read", "sample", "error", "pattern"),
    [
        (parse_duration, "1d2h30m1.5s", ValueError, "^(is not a duration|has no unit)"),
        (parse_timestamp, "2027-01-05 09:00:00.25+0530", ValueError, "^(is|has|does) "),
        (parse_instant, "2027-01-05T09:00:00.25+05:30", ValueError, "^(is|has|does) "),
        (parse, "TZ=UTC 5 22-2/2 ? * L5", InvalidSchedule, r"column \d+$"),
        (parse, "0 0 9 ? * 2-6 2027", InvalidSchedule, r"column \d+$"),
        (parse, "@every 1h30m", InvalidSchedule, r"column \d+$"),
        (lambda text: translate(text, seconds="last"), "5 22-2/2 ? * L5 0", InvalidSchedule, "seconds|@every"),
        (lambda text: load_yaml(text, tags=lambda tag, value: {tag: value}), CRONJOB, TextFileReadError, r"^line \d+"),
    ],
    ids=["duration", "timestamp", "instant", "cron", "quartz", "every", "translation", "yaml"],
)
def test_a_damaged_value_yields_a_result_or_its_own_error(
    read: Callable[[str], Any], sample: str, error: type[Exception], pattern: str
) -> None:
    messages = []
    for data in damaged(sample, sample):
        try:
            read(data.decode("utf-8", "surrogateescape"))
        except error as raised:
            messages.append(str(raised))
    assert messages and not [message for message in messages if not re.search(pattern, message)]


def test_a_timestamp_agrees_with_the_standard_library_and_the_api() -> None:
    random = Random(1)
    for _ in range(ROUNDS):
        day = random.choice(("2027-01-05", "20280229", "2027-W01-2"))
        time = random.choice(("09", "09:07", "09:07:59", "09:07:59.25", "090759", "23:59:59,125"))
        text = f"{day}{random.choice('T ')}{time}{random.choice(('Z', '+0530', '-01', '+05:45', '-00:30'))}"
        assert parse_timestamp(text) == parse_instant(to_rfc_3339(text)) == round(datetime.fromisoformat(text).timestamp() * 1000)


@pytest.mark.quick
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_deep_nesting_yields_a_result_or_a_located_error(kind: Kind, tmp_path: Path) -> None:
    (tmp_path / "input").write_bytes(b"[" * 100_000 + b"]" * 100_000)
    try:
        kind.read(tmp_path / "input")
    except kind.errors as error:
        message = str(error)
        assert re.search(kind.located, message)
