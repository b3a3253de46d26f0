"""The drill runs `examples/billing` on real processes, does ordinary things to it, and audits what the application recorded.

docs/contributing/correctness.md says how to run it.

| file | job |
| --- | --- |
| `actions.py` | What happens to the application. Add an action here. |
| `trials.py`, `option_actions.py`, `batch_actions.py`, `wait_actions.py` | The actions that try one feature, each in a queue of its own. |
| `audit.py` | The rules. It reads only the record and the provider's books. |
| `record.py`, `faults.py` | The record that all processes append to, and the faults that wait for a handler. |
| `deployment.py`, `processes.py` | The nodes, the tenants and the application's processes. |
| `load_balancer.py`, `receivers.py` | What lies between the application and the nodes, and the customers' servers. |
| `name_servers.py` | The mock name servers, and the mount namespace in which they are used. |
| `operators.py` | The operator's calls, such as starting a month and redriving dead letters. |
| `healthy.py` | The phase before the faults, in which no process may log a warning. |
| `quiet.py` | The last phase, in which single jobs must start without any other traffic. |
| `run.py`, `report.py` | One run from start to end, and its table. |
| `programs/` | The application's processes, which also run on the SDK of the last release. |
"""
