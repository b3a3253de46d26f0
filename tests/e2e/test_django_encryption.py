"""A project's codec, or its encrypting hooks, cover Django's tasks and the outbox."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.harness.pages import ROOT

pytestmark = pytest.mark.blocking_allowed


@pytest.mark.parametrize("way", ["codec", "none"])
def test_djangos_tasks_are_stored_encrypted_and_read_decrypted(way: str) -> None:
    printed = subprocess.check_output([sys.executable, "-m", "tests.e2e.programs.django_encryption", way], cwd=ROOT, text=True)
    assert ("would be enqueued without" in printed) == (way == "none")


TWO_CLUSTERS = """
import os, django
from django.conf import settings
from tests.support.sealed import CODEC
from wheelsched.worker import App

own, other = "http://127.0.0.1:1", "http://127.0.0.1:2"
os.environ["WHEELSCHED_URL"] = other
settings.configure(INSTALLED_APPS=["wheelsched.django"], WHEELSCHED={"URL": own, "CODEC": CODEC})
django.setup()
for url, options in ((own + "/", {}), (own, {"codec": None}), (other, {"codec": None}), (other, {"codec": CODEC}), (other, {}), (None, {})):
    try:
        print("plain" if b"plain text" in App(url, **options).task("q")(print).new("plain text").payload_raw else "encoded")
    except ValueError as error:
        print("rejected" if "codec=None" in str(error) else error)
"""


def test_an_app_for_another_url_must_name_its_codec_or_none() -> None:
    printed = subprocess.check_output([sys.executable, "-c", TWO_CLUSTERS], cwd=ROOT, text=True)
    assert printed.split() == ["encoded", "encoded", "plain", "encoded", "rejected", "rejected"]
