"""Which payloads a search text matches, and which errors count as one cause."""

import json

import pytest

from wheelsched.services.jobs.error_summary import cause_pattern, type_pattern
from wheelsched.services.jobs.payload_search import PayloadSearch

CELERY = {"task": "mail", "args": [7], "celery": {"headers": {"id": "aa-4711-bb"}, "properties": {}}}


@pytest.mark.parametrize(
    ("text", "payload", "matches"),
    [
        ("4711", {"order": 4711}, True),
        ("4711", [14711, 47110, "a4711", "é4711"], False),
        ("4711", [14711, "cus_4711"], True),
        ("4711", "line\n4711", True),
        (" 4711\r\n", {"order": 4711}, True),
        (" 4711 ", [14711, 47110], False),
        ("n4711", "line\n4711", False),
        ("ADA@example.com", "<ada@Example.com>", True),
        ('"ada@example.com"', {"to": "ada@example.com"}, True),
        ('"ada@example.com"', {"to": "x.ada@example.com.au"}, False),
        ("MÜLLER", "Frau Müller", True),
        ("ller", "Müller", False),
        ("жук", "ЖУК", True),
        ("ΟΔΌΣ", "οδός", True),
        ("İzmir", "İzmir", True),
        ("田中", "田中様へ", True),
        ("🙂", "a🙂b", True),
        ('"order": 7', {"order": 7}, True),
        ('say "hi"', 'say "hi"', True),
        ("C:\\new", "C:\\new\\", True),
        ("a.*c", "a. abc", False),
        ("(", ":(", True),
        ("7", CELERY, True),
        ("4711", CELERY, False),
        ("4711", {"celery": {"stalks": 4711}}, True),
        ("4711", ["wheelsched.codec", "ab+4711/"], False),
    ],
)
def test_a_text_matches_whole_words_however_the_json_is_written(text, payload, matches):
    for options in ({}, {"ensure_ascii": False, "separators": (",", ":")}):
        assert PayloadSearch(text).matches(json.dumps(payload, **options).encode()) is matches


def test_the_escapes_of_other_languages_do_not_hide_a_match():
    assert PayloadSearch("a/b&c+ü").matches(rb'["a\/b\u0026c\u002B\u00DC", "\ud800"]')


@pytest.mark.parametrize(
    ("line", "pattern", "merged"),
    [
        ("http-status: the server returned 401", "http-status: the server returned 401", "http-status: server returned 401 …"),
        ("CommandFailed: the command exited with status 2", "CommandFailed: the command exited with status 2", "CommandFailed: status 2 …"),
        ("HTTPError: HTTP Error 422: order 17", "HTTPError: HTTP Error 422: order #", "HTTPError: HTTP Error 422 …"),
        ("AxiosError: failed with status code 503", "AxiosError: failed with status code 503", "AxiosError: status code 503 …"),
        ("shop.Gone: order 404", "shop.Gone: order #", "shop.Gone: …"),
        ("no status 123456", "no status #", "…"),
    ],
)
def test_a_code_that_names_the_cause_survives_masking_and_merging(line, pattern, merged):
    assert cause_pattern(json.dumps(line).encode()) == pattern
    assert type_pattern(pattern) == type_pattern(merged) == merged
