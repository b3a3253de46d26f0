"""The leases of running jobs."""
