"""The error for a value that is not allowed lists all that are."""

from __future__ import annotations

from typing import get_args

import pytest

from wheelsched.contract import bodies, shapes
from wheelsched.contract.flows import FlowTask
from wheelsched.contract.names import OnConflictName, WhenName
from wheelsched.core.errors import InvalidRequest


@pytest.mark.parametrize(("model", "field", "names"), [(shapes.JobCreate, "on_conflict", OnConflictName), (FlowTask, "when", WhenName)])
def test_every_allowed_value_is_listed(model, field, names):
    with pytest.raises(InvalidRequest) as raised:
        bodies.decode(model, f'{{"queue": "mail", "{field}": "never"}}'.encode())
    assert str(raised.value).endswith("expected one of " + ", ".join(get_args(names)))
