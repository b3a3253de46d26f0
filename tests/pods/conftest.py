"""Tests on real pods. `.ci/pods-test` starts the cluster and runs them; pytest alone does not collect them."""

import os

import pytest

from tests.pods.installation import Installation


@pytest.fixture
def pods(tmp_path):
    if "PODS_PID" not in os.environ:  # kubectl would use the caller's own cluster
        pytest.fail("run these tests with `make pods-test`", pytrace=False)
    installation = Installation(tmp_path)
    yield installation
    installation.remove()
