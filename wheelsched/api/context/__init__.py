"""The state of one request, and the state that all requests to a node share.

Read `request.py` first, then `shared_state.py`, which holds the fair queues, the response cache and the metrics. `retry_safety.py`
states what a failed request guarantees. This package imports nothing from the rest of the API.
"""
