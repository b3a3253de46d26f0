"""A field appended to a row changes the row's bytes only when it is used."""

import msgspec
import pytest

from wheelsched.model.appended_fields import used_fields


class Released(msgspec.Struct, array_like=True):
    name: str
    limit: int = 0


class Today(Released):
    burst: int = -1
    dates: tuple[int, ...] = ()


def test_a_row_without_new_values_has_the_released_bytes():
    assert msgspec.msgpack.encode(used_fields(Today("a"), "limit")) == msgspec.msgpack.encode(Released("a"))


@pytest.mark.parametrize(("row", "count"), [(Today("a", 5), 2), (Today("a", burst=1), 3), (Today("a", dates=(7,)), 4)])
def test_new_values_are_read_back(row, count):
    values = used_fields(row, "limit")
    assert len(values) == count
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(values), type=Today) == row
