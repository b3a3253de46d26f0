"""The error for a value that is not allowed lists all that are."""

from __future__ import annotations

from typing import get_args

import pytest

from wheelsched.core.errors import InvalidRequest
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.enums import OnConflictName, WhenName
from wheelsched.core.schemas.flows import FlowTask
from wheelsched.core.schemas.jobs import JobCreate


@pytest.mark.parametrize(("model", "field", "names"), [(JobCreate, "on_conflict", OnConflictName), (FlowTask, "when", WhenName)])
def test_every_allowed_value_is_listed(model, field, names):
    with pytest.raises(InvalidRequest) as raised:
        strict_json.decode(model, f'{{"queue": "mail", "{field}": "never"}}'.encode())
    assert str(raised.value).endswith("expected one of " + ", ".join(get_args(names)))
