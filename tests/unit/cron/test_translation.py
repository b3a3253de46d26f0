"""Expressions and zones of other dialects: the error shows an exact replacement, and never one that means something else."""

from __future__ import annotations

import pytest

from tests.support.imports_reference import NOW_MS, ZONES
from wheelsched import cron
from wheelsched.core.errors import InvalidSchedule
from wheelsched.cron import fields


def error_of(text: str) -> str:
    with pytest.raises(InvalidSchedule) as raised:
        cron.parse(text)
    return raised.value.detail


@pytest.mark.parametrize(
    ("text", "equivalent"),
    [
        ("50-10/10 22-4/2 * * *", "'50,0,10 22,0,2,4 * * *'"),
        ("5 9 28-3 NOV-FEB *", "'5 9 28-31,1-3 11,12,1,2 *'"),
        ("5 9 ? * SAT-SUN", "'5 9 * * SUN,SAT'"),
        ("5 9 * * L5", "'5 9 * * FRIL'"),
        ("CRON_TZ=Asia/Tokyo 5 9 * * ?", "'5 9 * * *' with time_zone 'Asia/Tokyo'"),
        ("TZ=UTC @daily", "'@daily' with time_zone 'UTC'"),
        ("@every 1h30m", "every_s 5400"),
    ],
)
def test_an_error_shows_the_exact_equivalent(text: str, equivalent: str) -> None:
    assert f"the exact equivalent is {equivalent}, column" in error_of(text)


@pytest.mark.parametrize("text", ["5 22-2 32 * *", "? 9 * * *", "@every 1h30", "5 22-2/0 * * *"])
def test_no_equivalent_is_offered_for_what_has_none(text: str) -> None:
    assert "equivalent" not in error_of(text)


@pytest.mark.parametrize("place", range(5))
def test_a_wrapping_range_has_the_values_of_counting_around(place: int) -> None:
    field = fields.FIELDS[place]
    size = field.star_high - field.low + 1
    for first in range(field.low, field.star_high + 1):
        for last in range(field.low, first, 3):
            for step in (1, 2, 5):
                parts = [f"{first}-{last}/{step}" if number == place else "*" for number in range(5)]
                text = str(cron.translate(" ".join(parts)).cron).split()[place]
                expected = {(value - field.low) % size + field.low for value in range(first, last + size + 1, step)}
                assert fields.parse_field(field, text, 1, None).mask == sum(1 << value for value in expected)


def test_a_zero_seconds_field_is_dropped_where_the_dialect_has_it() -> None:
    assert cron.translate("0 5 9 * * *", seconds="first").cron == cron.translate("5 9 * * * 0", seconds="last").cron == "5 9 * * *"
    assert cron.translate("0 5 9 * * *").cron == "0 5 9 * * *"
    with pytest.raises(InvalidSchedule, match=r"seconds field \(the last\) is '30', not 0"):
        cron.translate("0 9 * * * 30", seconds="last")


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("0 9 * * ? *", ["EventBridge, drop the year (the last field) and write '0 9 * * *'"]),
        ("0 9 ? * 2-6 *", ["EventBridge, drop the year (the last field) and write '0 9 * * MON-FRI'"]),
        ("0 9 * * * /usr/bin/backup", ["'/usr/bin/backup' looks like a command, not a field; write '0 9 * * *'"]),
        ("0 9 * * 1, 3, 5", ["a list must not contain spaces; write '0 9 * * 1,3,5'"]),
        ("0 9 * * * 30", ["Airflow, drop the seconds (the last field) and write '0 9 * * *' (this loses the seconds '30'"]),
        ("0 0 9 * * *", ["(the first field) and write '0 9 * * *'", "(the last field) and write '0 0 9 * *'"]),
        ("0 0 9 ? * 2", ["robfig/cron, drop the seconds (the first field) and write '0 9 * * 2'", "write '0 9 * * MON'"]),
    ],
)
def test_extra_words_are_named_for_what_they_are(text: str, advice: list[str]) -> None:
    detail = error_of(text)
    assert all(part in detail for part in advice) and detail.count("write '") == len(advice), detail


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        *((name, None) for name in ("CEST", "PST", "Asia/Mumbai", "Etc/GMT+5:30", "Etc/GMT+13", "America/Houston")),
        *((name, "Europe/Berlin") for name in ("Europe/Berln", "Europe/Berlni", "Europe/Berllin", "europe/berlin", "Berlin")),
        ("America/New York", "America/New_York"),
    ],
)
def test_a_zone_is_suggested_only_for_a_slip(name: str, meant: str | None) -> None:
    with pytest.raises(InvalidSchedule) as raised:
        ZONES.zone(name)
    assert (raised.value.detail.partition("did you mean ")[2].rstrip("?") or None) == meant


@pytest.mark.parametrize(
    ("text", "zone", "warning"),
    [
        ("5 9 * * *", "EST", "EST is a fixed offset without DST"),
        ("5 9 * * *", "Etc/GMT+5", "Etc/GMT+5 is UTC-05:00"),
        ("*/90 * * * *", "UTC", "minute */90 matches once every hour"),
        ("5 */48 * * *", "UTC", "hour */48 matches once every day"),
    ],
)
def test_a_zone_or_step_that_means_something_else_gets_a_warning(text: str, zone: str, warning: str) -> None:
    assert any(warning in found for found in cron.warnings(cron.parse(text), ZONES.zone(zone), NOW_MS))
    assert not cron.warnings(cron.parse("5 */24 * * *"), ZONES.zone("UTC"), NOW_MS)
