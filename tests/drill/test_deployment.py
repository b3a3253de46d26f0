"""The drill's operators repeat a request after a temporary error, and stop the drill after any other."""

from unittest.mock import Mock

import pytest

from tests.drill.deployment import Deployment
from wheelsched.client import BatchFailed
from wheelsched.core.errors import InvalidRequest, OutcomeUnknown, QuotaExceeded, Unavailable


@pytest.mark.parametrize("kind", [OutcomeUnknown, QuotaExceeded, Unavailable])
def test_a_temporary_error_is_retried_alone_and_in_a_batch(kind):
    request = Mock(side_effect=[kind("later"), BatchFailed(["a job", kind("later")]), "accepted"])
    assert Deployment.insist(Mock(), request) == "accepted"


@pytest.mark.parametrize("error", [InvalidRequest("never"), BatchFailed([QuotaExceeded("later"), InvalidRequest("never")])])
def test_a_permanent_error_is_raised(error):
    with pytest.raises(type(error)):
        Deployment.insist(Mock(), Mock(side_effect=[error, "accepted"]))
