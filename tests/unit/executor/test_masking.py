"""A token is masked however a receiver's framework has escaped it."""

import pytest

from wheelsched.executor.masking import mask_secrets
from wheelsched.executor.outcomes import CallbackHttpResponse


@pytest.mark.parametrize("echo", [b"a/b+c=", rb"a\/b+c=", rb"a/b\u002Bc=", rb"a/b+c\u003d", b"a%2Fb%2Bc%3D", b"a/b%2Bc%3D"])
def test_an_escaped_token_is_masked(echo):
    response = CallbackHttpResponse(status=200, body=b"got " + echo)
    assert mask_secrets(response, "a/b+c=").body == b"got " + b"*" * len(echo)
