"""The Python worker: it claims jobs, runs your handlers, keeps their leases alive and reports their outcomes. See docs/start/workers.md.

    app = App("http://127.0.0.1:8080")

    @app.task("mail", timeout_s=30)
    async def send(job: Job) -> None: ...

    await send.create({"to": "ada"}, delay_s=3600)      # enqueue from anywhere: the task knows its queue
    app.run()

Guarantees:

- `one_live_lease`, on the worker's side: a separate thread with its own connection sends heartbeats, so neither a blocked event loop nor
  a shutdown interrupts them while a handler runs. After a 409, or when a lease expires on the monotonic clock, the attempt is lost. The
  handler is told, and its result is not reported.
- Whatever a handler returns or raises, and however it dies, only its own attempt is affected.
- Outcomes are reported in batches and retried until the server responds, even after an outage longer than the lease. The server decides
  from the lease token whether an outcome still counts.
- A job whose handler cannot be stopped (a thread) is never released while the handler runs, but only once the process is gone.
- Stopping a handler also stops the programs that it is waiting for and what it has passed to `Job.own`, but nothing that other jobs may
  share. Code that does not stop gives up its slot, and is counted.
- The worker claims only from queues that have a handler, and releases any other job that it receives.

`attempt/ending.py` chooses each attempt's outcome, and sdk/attempt_outcomes.toml lists the cases.

Each `processes=True` slot has its own subprocess, because a shared pool that loses one process fails all its jobs. The worker has its own
thread pool, because the threads of `concurrent.futures` keep a process from exiting.

Read `app.py` first, then `tasks/task.py` and `running/runner.py`, which starts and drains the worker. The folders are `running`,
`execution`, `tasks`, `attempt`, `payloads` and `host`, and each imports only from those after it.
"""

from wheelsched.client import ResultUnavailable
from wheelsched.worker.app import App, load_app
from wheelsched.worker.attempt.current import current_job
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.log_capture import JobLogHandler
from wheelsched.worker.attempt.logs import JobFieldsFilter
from wheelsched.worker.outcomes import Fatal, InvalidPayload, Retry, Snooze, SoftTimeout, Stopped
from wheelsched.worker.payloads.results import Child
from wheelsched.worker.running.runner import RestartNeeded, WorkerStatistics
from wheelsched.worker.tasks.function import Function
from wheelsched.worker.tasks.task import Task

__all__ = [
    "App",
    "Child",
    "Fatal",
    "Function",
    "InvalidPayload",
    "Job",
    "JobFieldsFilter",
    "JobLogHandler",
    "RestartNeeded",
    "ResultUnavailable",
    "Retry",
    "Snooze",
    "SoftTimeout",
    "Stopped",
    "Task",
    "WorkerStatistics",
    "current_job",
    "load_app",
]
