"""Definitions in test files that differ from the last release's only in a size, or in how they start and wait for processes.

Such a change does not make `make test-previous` run the released test. Never list one that changes how the product is called or what is
asserted. `python -m tests.previous.repeats FILE NAME...` prints an entry. Its digest covers both versions, so any further change voids it.
"""

EQUIVALENTS = {
    "tests/e2e/test_celery.py": {"test_delayed_tasks_take_no_memory_in_a_worker_and_survive_kills": "fb83c1ac"},
    "tests/e2e/test_checkpoints_and_logs.py": {"wait_until": "874b030f"},  # It polls less often.
    "tests/e2e/test_outbox_databases.py": {
        "engine": "0d5b02c0",  # It reuses connections. The other three take their size as a parameter.
        "program": "a32c228c",
        "test_with_four_relays_killed_at_random_each_committed_row_makes_exactly_one_job": "21ad5fac",
        "test_the_cost_of_a_batch_is_the_same_with_1000_and_100000_waiting_rows": "55978c5c",
    },
    # These two lists have only gained new cases.
    "tests/integration/sdk/test_celery_conformance.py": {"SOAK": "c3119ff5"},
    "tests/integration/sdk/test_conformance.py": {"PLANTED": "e9313141"},
}
