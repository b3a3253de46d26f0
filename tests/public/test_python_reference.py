"""The Python reference covers the whole SDK, and explains every parameter."""

import importlib
import inspect
import re
import runpy
from pathlib import Path

import pytest

from wheelsched.client import AsyncClient, Client

GENERATOR = runpy.run_path(str(Path(__file__).parents[2] / "docs/draw_python.py"))
PAGE = GENERATOR["drawn"]()
MODULES = {title: importlib.import_module(f"wheelsched.{name}") for name, title in GENERATOR["MODULES"].items()}


def public(value):
    return [name for name in vars(value) if not name.startswith("_")]


@pytest.mark.parametrize("title", MODULES)
def test_every_public_name_has_a_heading(title):
    module, section = MODULES[title], PAGE.partition(f"\n## {title}\n")[2].partition("\n## ")[0]
    defined = re.findall(r"^(?:class|def) ([A-Za-z]\w*)", inspect.getsource(module), re.MULTILINE)
    names = set(getattr(module, "__all__", defined)) - {"START_MS", "from_problem"}
    assert names and names <= set(re.findall(r"^### `(\w+)`", section, re.MULTILINE))


def test_every_method_of_both_clients_has_a_heading():
    client = Client()
    resources = {name: type(value) for name, value in vars(client).items() if type(value).__name__.startswith("Blocking")}
    methods = [f"client.{name}.{method}" for name, resource in resources.items() for method in public(resource)]
    methods += [f"AsyncClient.{method}" for method in {*public(AsyncClient), *public(Client)} - {"cursor"}]
    assert len(methods) > 70 and [method for method in methods if f"#### `{method}`" not in PAGE] == []


def test_every_parameter_is_explained():
    unexplained = []
    for heading, signature, text in re.findall(
        r"^#+ `(\S+)`\n\n```text\n((?:async )?def .*?)```\n(.*?)(?=^#|\Z)", PAGE, re.DOTALL | re.MULTILINE
    ):
        unexplained += [f"{heading}({name})" for name in re.findall(r"(?<![*\w])(\w+): ", signature) if f"`{name}`" not in text]
    assert unexplained == []
