"""A token is masked however a receiver's framework has escaped it."""

import pytest

from wheelsched.core.schemas.callbacks import StoredCallbackTarget
from wheelsched.core.target_secrets import target_secrets
from wheelsched.executor.masking import mask_secrets, secrets_to_mask
from wheelsched.executor.outcomes import CallbackHttpResponse


@pytest.mark.parametrize("echo", [b"a/b+c=", rb"a\/b+c=", rb"a/b\u002Bc=", rb"a/b+c\u003d", b"a%2Fb%2Bc%3D", b"a/b%2Bc%3D"])
def test_an_escaped_token_is_masked(echo):
    response = CallbackHttpResponse(status=200, body=b"got " + echo)
    assert mask_secrets(response, "a/b+c=").body == b"got " + b"*" * len(echo)


@pytest.mark.parametrize(("status", "stored"), [(200, b"/in/0123456789abcdef"), (404, b"/in/****************")])
def test_a_long_segment_of_the_path_is_masked_only_in_an_error(status, stored):
    target = StoredCallbackTarget("https://a-host-with-a-long-name.example/in/0123456789abcdef")
    response = CallbackHttpResponse(status=status, body=b"/in/0123456789abcdef")
    assert mask_secrets(response, *secrets_to_mask((), target, response)).body == stored
    assert target_secrets(target.url, {}, in_success=True) == []
