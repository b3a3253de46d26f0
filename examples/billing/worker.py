"""The worker's entry point: `wheelsched worker examples.billing.worker:app --outbox examples.billing.worker:outbox`."""

import logging
import re

from wheelsched.worker import JobLogHandler

from . import invoices, orders, refunds
from .app import app, outbox

__all__ = ["app", "invoices", "orders", "outbox", "refunds"]


class MaskingFormatter(logging.Formatter):
    """Hides all but the last four digits of a card number."""

    def format(self, record: logging.LogRecord) -> str:
        return re.sub(r"\b\d{12}(?=\d{4}\b)", "*" * 12, super().format(record))


handler = logging.StreamHandler()
handler.setFormatter(MaskingFormatter("%(asctime)s %(levelname)s %(message)s"))
job_log = JobLogHandler()
job_log.setFormatter(MaskingFormatter())
logging.basicConfig(level=logging.INFO, handlers=[handler, job_log])
