"""A receiver can tell its own mistakes from a forged request, because they never raise `InvalidSignature`."""

import pytest

from wheelsched.webhooks import signed, verify

SECRET = "whsec_dGVzdA=="
HEADERS = signed(b"{}", idempotency_key="k", at_s=0, secrets=[SECRET])


@pytest.mark.parametrize("headers", [HEADERS, {}], ids=["signed", "unsigned"])
@pytest.mark.parametrize(
    ("secrets", "options", "error", "message"),
    [
        (None, {}, TypeError, "the signing secret is missing"),
        ([SECRET, None], {}, ValueError, "invalid signing secret"),
        (SECRET + "\n", {}, ValueError, "invalid signing secret"),
        (SECRET, {"tolerance_s": -1}, ValueError, "tolerance_s must be 0 or more, not -1"),
    ],
)
def test_a_mistake_in_the_arguments_is_reported_whatever_the_request(headers, secrets, options, error, message):
    with pytest.raises(error, match=message):
        verify(b"{}", headers, secrets, now=lambda: 0, **options)
