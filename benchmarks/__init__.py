"""Benchmarks of wheelsched. docs/operate/performance.md has the results and the commands that produce them.

run.py      runs everything in `micro/` and writes one results file (`make bench`)
micro/      short measurements of one layer each, beside a baseline
scenarios/  long runs on whole nodes, which `python -m benchmarks.scenarios --help` lists
baselines/  the systems that wheelsched is compared with
peers/      the producers and workers for the comparison with BullMQ and Graphile Worker (`make peers`)
harness/    the load generator, node processes and result tables that all of them share

Importing this package confines the process to loopback.
"""

from tests.harness.isolation import isolate_network

isolate_network()
