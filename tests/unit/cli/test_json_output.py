"""Indented JSON output is the same text whether orjson or the standard library writes it."""

from decimal import Decimal

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from wheelsched.cli.shared.output import indented_json
from wheelsched.core import exact_json

SCALARS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text()
DOCUMENTS = st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=10)


@pytest.mark.slow
@given(DOCUMENTS)
@example([Decimal("1.10"), Decimal("1e400"), {}, []])
@example([1e-5, 1])
@example({"small": 1e-7})
@example(1e16)
@example([2**64, "\ud800"])
def test_indented_json_equals_that_of_the_standard_library(document):
    assert indented_json(document) == exact_json.write(document, indent=2)
