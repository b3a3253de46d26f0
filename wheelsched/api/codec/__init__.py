"""Converts between the API's JSON and the model: parses and validates requests, and renders responses.

Read `job_spec.py` (a job's options) and `create_requests.py` (create requests) for input, and `responses.py` for output. `redaction.py`
hides the content of private queues. Only `fast_path.py` knows about compiled code, which gives the same results as the Python code. This
package may import `context/`, but never `handlers/`.
"""
