"""`helm test` runs this. It creates a job through the Service, claims it and completes it."""

import sys

from wheelsched.client import Client

QUEUE = "helm-test"

with Client() as client:
    job_id = client.jobs.create(QUEUE).job_id
    # An interrupted test may have left an earlier job.
    while (status := client.jobs.get(job_id).status) != "SUCCEEDED":
        claimed = client.claim(QUEUE, wait_s=30)
        if not claimed:
            sys.exit(f"{job_id} is still {status} after 30 s; run `wheelsched jobs why {job_id}`")
        client.complete(claimed[0].lease_token, "succeeded")
print(f"{job_id} succeeded")
