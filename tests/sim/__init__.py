"""Seeded simulations and chaos runs. docs/correctness.md describes them. Importing this package confines the process to loopback."""

from tests.harness.isolation import isolate_network

isolate_network()
