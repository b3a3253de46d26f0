"""A project's codec, or its encrypting hooks, cover Django's tasks and the outbox."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.harness.pages import ROOT

pytestmark = pytest.mark.blocking_allowed


@pytest.mark.parametrize("way", ["codec", "hooks"])
def test_djangos_tasks_are_stored_encrypted_and_read_decrypted(way: str) -> None:
    printed = subprocess.check_output([sys.executable, "-m", "tests.e2e.programs.django_encryption", way], cwd=ROOT, text=True)
    assert ("would be enqueued without" in printed) == (way == "hooks")
