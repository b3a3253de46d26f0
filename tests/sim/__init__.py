"""Seeded simulations and chaos runs. Importing this package confines the process to loopback.

docs/contributing/correctness.md describes them.
"""

from tests.harness.isolation import isolate_network

isolate_network()
