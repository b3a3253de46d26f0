"""The application's settings, from the environment. The SDK reads its own, such as `WHEELSCHED_URL` and `WHEELSCHED_TOKEN_FILE`."""

from os import environ

from wheelsched.client import RetryPolicy

DATABASE = environ.get("BILLING_DATABASE", "billing.sqlite3")
PROVIDER_URL = environ.get("BILLING_PROVIDER_URL", "http://127.0.0.1:9000")
LEASE_S = float(environ.get("BILLING_LEASE_S", 45))
TIMEOUT_S = float(environ.get("BILLING_TIMEOUT_S", 120))
BACKOFF_S = float(environ.get("BILLING_BACKOFF_S", 30))
RETRY = RetryPolicy(max_attempts=12, initial_backoff_s=BACKOFF_S, max_backoff_s=10 * BACKOFF_S)
