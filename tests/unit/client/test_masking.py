"""Masking a credential does not change its value."""

from __future__ import annotations

from enum import Enum
from typing import Any

import pytest
from pydantic import SecretStr

from wheelsched.client import Client
from wheelsched.client.access import Access
from wheelsched.client.transport import urls_of
from wheelsched.worker import App


def test_a_url_from_a_string_enum_keeps_its_value() -> None:
    url = "http://user:password@127.0.0.1:1"
    nodes: Any = Enum("nodes", {"FIRST": url}, type=str)
    urls = urls_of(list(nodes))
    assert urls == [url]
    assert "password" not in repr(urls)


def test_an_apps_token_from_a_string_enum_keeps_its_value() -> None:
    tokens: Any = Enum("tokens", {"WORKER": "abc"}, type=str)
    assert Access(**App(token=tokens.WORKER)._settings.access).token == "abc"


@pytest.mark.parametrize("token", [b"abc", SecretStr("abc")])
def test_a_token_that_is_not_text_is_rejected(token: Any) -> None:
    with pytest.raises(TypeError):
        Client("http://127.0.0.1:1", token=token)
