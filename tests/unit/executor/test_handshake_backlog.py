"""Which calls show that the executor is behind with its handshakes."""

import pytest

from wheelsched.executor.connections.handshake_backlog import COUNTED_S, TENANTS_MAX, HandshakeBacklog
from wheelsched.executor.connections.progress import HttpRequestProgress


@pytest.mark.parametrize(
    ("state", "after_s", "is_full"),
    [
        pytest.param({}, 0, True, id="connecting"),
        pytest.param({}, COUNTED_S, False, id="hosts that hang"),
        pytest.param({"tenant": "one"}, 0, False, id="one tenant"),
        pytest.param({"handler": object()}, 0, False, id="connected"),
        pytest.param({"has_ended": True}, 0, False, id="refused"),
        pytest.param({"is_waiting_to_share": True}, 0, False, id="waiting to share"),
    ],
)
def test_only_recent_handshakes_of_many_tenants_fill_the_backlog(state, after_s, is_full):
    backlog = HandshakeBacklog()
    for number in range(TENANTS_MAX):
        backlog.add(HttpRequestProgress(**{"tenant": f"t{number}"} | state), 0)
    assert backlog.is_full(after_s) is is_full
