"""The `wheelsched demo` command, which runs real nodes and workers, kills a node, and checks that no job is lost.

Read `runner.py` first; `cluster.py` is its three-node variant, and `region.py` adds a standby region. `workload.py` defines the jobs,
`tasks.py` and `receiver.py` handle them, and `report.py` checks the results. `command.py` is the entry point, and `processes.py` starts the
subprocesses.
"""
