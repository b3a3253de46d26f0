"""The nodes, clusters, servers and checkers that tests share. This package contains no tests.

CONTRIBUTING.md says which cluster harness to choose.

| one node | what it provides |
| --- | --- |
| `node.py` | An in-memory node on a virtual clock, driven with commands instead of HTTP. |
| `serving.py` | That node's HTTP API on a socket, with a low-level client. |
| `http.py`, `callers.py` | Requests to a node without a socket; the same with tokens and tenants. |
| `calling.py` | A node with a fake callback executor, in virtual time. |
| `format_7.py` | Lets in-memory nodes write a history on format 7, which is no longer served. |
| `upgraded_node.py` | An in-memory node that starts on data which an earlier release has written. |
| `replicas.py`, `stores.py` | A single node's Raft groups alone; a store whose syncs a test can block. |

| simulation | what it provides |
| --- | --- |
| `virtual_loop.py` | The event loop of tests marked `virtual_time`, which jumps to the next timer instead of waiting. |
| `virtual_sockets.py`, `virtual_links.py` | In-memory TCP for that loop; delays and cuts between nodes. |
| `world.py` | Machines on that loop, with disks, clocks and links that can fail. |
| `virtual_cluster.py`, `cluster.py` | Whole nodes on those machines; the same without random faults. |
| `socket_cluster.py` | Whole nodes with the real transport and membership, in virtual time. |
| `virtual_regions.py`, `virtual_zones.py` | Such nodes in two regions, or in three zones. |
| `raft_world.py`, `replica_cluster.py`, `meeting.py` | Parts of nodes: the Raft cores, the replication layer, and bootstrap. |

| real processes | what it provides |
| --- | --- |
| `process.py`, `cluster_process.py`, `machines.py` | One node; a cluster; machines that each run several node processes. |
| `links.py` | Proxies that cut or slow the traffic between nodes, and free ports. |
| `proxies.py` | HAProxy and nginx, with the shipped files. |
| `hosts.py`, `regions.py` | Linked network namespaces; a cluster that spans them. |
| `releases.py` | The source trees of earlier releases. |
| `celery_workers.py`, `celery_proxy.py` | Celery workers; a proxy that loses or delays their requests. |
| `forks.py` | Quick starts of a Python program, from a process that has imported its libraries. |
| `forked_executor.py` | A quick start of a node's callback executor. |
| `relay.py` | An outbox relay that a test can kill. |

| checkers | what it provides |
| --- | --- |
| `checks.py`, `key_checks.py` | Consistency checks of a store's rows, and of its index of job keys. |
| `history.py` | A record of what clients saw, checked against the cluster's final state. |
| `flows.py` | A flow for tests that kill leaders, and the check of its jobs. |

| everything else | what it provides |
| --- | --- |
| `postgres.py`, `databases.py` | Private PostgreSQL, MariaDB and PgBouncer servers. |
| `objects.py` | Object stores, and a mock of S3. |
| `certificates.py` | Certificate authorities and certificates. |
| `zones.py`, `zone_data.py` | Time zone databases that a test can upgrade, in memory and on disk. |
| `commands.py` | A fake node with scripted responses, for the command line. |
| `console_actions.py` | Finds the console's actions, fills in their forms and loses their responses. |
| `browser.py`, `console_scenes.py` | Chromium, and realistic data for the console's pages. |
| `pages.py` | A runner for the manual's examples. |
| `typescript.py` | The TypeScript SDK, packed and installed. |
| `isolation.py` | The network namespace that confines tests, simulators and benchmarks to loopback. |
| `seeds.py` | Random seeds that are fixed in CI. |
"""
