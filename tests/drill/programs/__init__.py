"""The application's processes. They use only the public SDK, and also run on that of the last release.

Importing this package makes that release accept the two newer arguments that the example passes. Neither changes what the example does.
"""

import inspect

from wheelsched import worker

if "or_local" not in inspect.signature(worker.current_job).parameters:

    def current_job(*, or_local=False, original=worker.current_job):
        return original()

    def iterate_children_blocking(job, _result_type, original=worker.Job.iterate_children_blocking, **filters):
        return original(job, **filters)

    worker.current_job, worker.Job.iterate_children_blocking = current_job, iterate_children_blocking
