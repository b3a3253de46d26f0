"""The form of placed keys, and the job ids that follow from them."""

from __future__ import annotations

import pytest

from wheelsched.core.ids import keyed_job_id, partition_of
from wheelsched.core.limits import RETRY_KEY_PREFIX
from wheelsched.core.placed_keys import format_place, is_placed, new_key, new_keys, read_place

PLACE = format_place(1_800_000_000_000, 633)


def test_the_ids_of_keys_never_change() -> None:
    """A retry must find its job under every later release."""
    assert keyed_job_id("default", "wheelsched-retry:01a3185c50000279 abc").hex() == "01a3185c5000d090c18bb85838ca0279"
    assert keyed_job_id("default", "wheelsched-retry:abc").hex() == "a97c45a02b240431fd7bc30fa9773a44"


def test_any_other_key_with_a_space_is_hashed() -> None:
    """The API rejects such a key, but `wheelsched.testing` accepts it."""
    assert {len(keyed_job_id("default", key)) for key in ("a b", "wheelsched-retry:not a place at all")} == {16}


def test_keys_of_one_place_share_its_partition_and_differ_by_key_and_tenant() -> None:
    job_ids = {keyed_job_id(tenant, key) for key in (new_key(PLACE), *new_keys(PLACE, 99)) for tenant in "ab"}
    assert len(job_ids) == 200
    assert set(map(partition_of, job_ids)) == {633}


@pytest.mark.parametrize("count", [0, 1, 3])
@pytest.mark.parametrize("place", [PLACE, ""])
def test_new_keys_are_short_lived_and_placed_only_if_there_is_a_place(place: str, count: int) -> None:
    keys = {new_key(place), *new_keys(place, count)}
    assert len(keys) == count + 1
    assert len(set(map(len, keys))) == 1
    assert all(key.startswith(RETRY_KEY_PREFIX) and is_placed(key) == (" " in key) == bool(place) for key in keys)


@pytest.mark.parametrize("header", [None, "", PLACE[1:], PLACE + "0", PLACE + "\n", PLACE.upper(), '"' * 16])
def test_a_malformed_header_names_no_place(header: str | None) -> None:
    assert (read_place(header), read_place(PLACE)) == ("", PLACE)
