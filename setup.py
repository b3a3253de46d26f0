"""Builds the native modules. Each is optional: without a compiler the plain-Python twins are used."""

import os
import sys

from setuptools import Extension, setup

try:
    from Cython.Build import cythonize
except ImportError:
    cythonize = None

# These come last on the command line, and would win over a level that the builder chose.
OPTIMISATION = [] if "-O" in os.environ.get("CFLAGS", "") else ["-O3"]


def native_modules() -> list[Extension]:
    # The records are little endian on the wire and in memory alike; a big-endian machine keeps the twins.
    if cythonize is None or sys.byteorder != "little":
        return []
    if sys.platform == "win32":  # It is supported only for development, and the sources are written for GCC and Clang.
        return []
    sources = [
        Extension(f"wheelsched._native.{name}", [f"native/{name}.pyx"], extra_compile_args=OPTIMISATION)
        for name in ("wheel", "ready", "batches", "rows", "heads")
    ]
    cache = "CYTHON_CACHE_DIR" in os.environ  # CI builds the same sources several times.
    modules = cythonize(sources, include_path=["native"], build_dir="build/cython", language_level=3, cache=cache)
    for module in modules:
        module.optional = True  # only now: cythonize makes new extensions and drops this
    return modules


setup(ext_modules=native_modules(), options={"build_ext": {"parallel": os.cpu_count()}})
