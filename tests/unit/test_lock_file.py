"""`requirements.lock` pins every package that pyproject.toml asks for. `make lock` updates it."""

import tomllib

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.harness.releases import ROOT

LINES = [line for line in (ROOT / "requirements.lock").read_text().splitlines() if not line.startswith("#")]


def test_each_line_is_an_exact_version_without_an_address():
    for pin in map(Requirement, LINES):
        assert pin.url is None and [specifier.operator for specifier in pin.specifier] == ["=="]


def test_each_requirement_is_pinned_within_its_bounds():
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    groups = [settings["build-system"]["requires"], settings["project"]["dependencies"]]
    pins = [Requirement(line) for line in LINES]
    for group in (*groups, *settings["project"]["optional-dependencies"].values()):
        for wanted in map(Requirement, group):
            versions = [next(iter(pin.specifier)).version for pin in pins if pin.name == canonicalize_name(wanted.name)]
            assert versions and all(version in wanted.specifier for version in versions), f"run `make lock` for {wanted}"
