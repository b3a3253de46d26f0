"""The events that the real sentry-sdk sends to a local sink contain no credentials."""

import subprocess
import sys

import pytest

from tests.harness.pages import ROOT


@pytest.mark.slow
def test_no_event_contains_a_credential():
    # Sentry patches the standard library, so it gets a process of its own.
    done = subprocess.run([sys.executable, "-m", "tests.support.sentry_failures"], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
