"""What tests share. No test stands here.

| file | gives |
| --- | --- |
| `node.py` | one node in memory on a still clock, asked below HTTP: commands and rows |
| `serving.py` | its HTTP front on a socket, and a client that hides nothing |
| `socket_cluster.py` | several nodes as they are served, each under its own address |
| `virtual_loop.py`, `virtual_sockets.py` | the loop of tests marked `virtual_time`: it jumps to the next timer, and has TCP of memory |
| `world.py` | machines on that loop, whose disks, clocks and links fail as told |
| `virtual_cluster.py`, `cluster.py` | whole nodes on those machines; the same in fair weather, for tests of what nodes do together |
| `replica_cluster.py`, `raft_world.py`, `meeting.py` | parts of nodes: drivers of the log, cores of consensus, first greetings |
| `process.py`, `cluster_process.py`, `links.py` | real processes, and the links between them |
| `hosts.py`, `regions.py` | network namespaces, and real processes in zones or regions made of them |
| `commands.py` | a node that answers from a table, and how commands are called |
| `checks.py`, `history.py` | recount what the rows say, and what clients were told |
"""
