"""The application's processes. They use only the public SDK, and all but the scripted workers also run on that of an earlier release.

Importing this package gives that release the two newer arguments and the log handler that the example uses. None changes what it does.
"""

import inspect
import logging

from wheelsched import worker

if not hasattr(worker, "JobLogHandler"):  # Such a release collects a job's log by itself.
    worker.JobLogHandler = logging.NullHandler

if "or_local" not in inspect.signature(worker.current_job).parameters:

    def current_job(*, or_local=False, original=worker.current_job):
        return original()

    def iterate_children_blocking(job, _result_type, original=worker.Job.iterate_children_blocking, **filters):
        return original(job, **filters)

    worker.current_job, worker.Job.iterate_children_blocking = current_job, iterate_children_blocking
