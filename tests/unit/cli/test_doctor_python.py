"""`wheelsched doctor` mentions an unoptimised interpreter, without failing."""

import sysconfig

import pytest

from wheelsched.cli.doctor import _check_python
from wheelsched.core.settings import Settings


@pytest.mark.parametrize(
    ("options", "verdict"),
    [
        pytest.param("'--prefix=/usr/local' '--enable-shared'", "warning", id="a plain build"),
        pytest.param("'--prefix=/opt/conda''--enable-optimizations''--with-lto'", "good", id="conda-forge"),
        pytest.param("'--enable-shared' '--prefix=/usr'", "good", id="Debian"),
        pytest.param(None, "good", id="unknown"),
    ],
)
def test_only_a_build_without_optimisation_gets_a_warning(monkeypatch, options, verdict):
    monkeypatch.setitem(sysconfig.get_config_vars(), "CONFIG_ARGS", options)
    assert _check_python(Settings()).verdict == verdict
