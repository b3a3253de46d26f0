"""The limits that hold back single jobs, by schedule or job key. Such a job is parked, so that the rest of its queue can start."""
