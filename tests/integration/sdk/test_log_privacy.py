"""A job's log has nothing that the application's log handlers hide."""

from __future__ import annotations

import io
import json
import logging
import logging.handlers
import queue
import re

import pytest

from wheelsched import worker
from wheelsched.testing import open_test_node

CARD = "4111111111111111"


class Masking(logging.Formatter):
    def __init__(self, pattern=CARD, prefix=""):
        super().__init__(prefix + "%(message)s")
        self.pattern = pattern

    def format(self, record):
        return re.sub(self.pattern, "***", super().format(record))


class Json(logging.Formatter):
    def format(self, record):
        return json.dumps({"level": record.levelname, "message": record.getMessage()})


@pytest.fixture
def log(request):
    logger = logging.getLogger(f"shop.{request.node.name}")
    logger.setLevel(logging.DEBUG)
    yield logger
    logger.handlers.clear()


def add_handler(log, formatter=None, *, level=logging.NOTSET, accepts=None):
    handler = logging.StreamHandler(io.StringIO())
    handler.setFormatter(formatter)
    handler.setLevel(level)
    if accepts:
        handler.addFilter(accepts)
    log.addHandler(handler)
    return handler


async def stored_lines(write, **options):
    """Call `write` in a job that fails, and return the log that the node has."""
    app = worker.App(**options)

    @app.task("q")
    def handle(job):
        write()
        raise worker.Fatal("declined")

    async with open_test_node() as node:
        job = await node.client.jobs.create("q")
        await node.work_off(app)
        return [line.message for attempt in await node.client.jobs.logs(job.job_id) for line in attempt.lines]


@pytest.mark.parametrize("options", [{}, {"job_logs": "always"}])
async def test_formatters_filters_and_levels_apply_to_messages_and_tracebacks(log, options):
    filtered = []
    add_handler(log, Masking(), level=logging.INFO, accepts=lambda record: filtered.append(record) or "password" not in record.msg)

    def write():
        log.debug("internal")
        log.info("started")
        log.info("card=%s", CARD)
        log.warning("password hunter2")
        log.error("failed", exc_info=ValueError(f"declined {CARD}"))

    assert await stored_lines(write, **options) == ["started", "card=***", "failed\nValueError: declined ***"]
    assert len(filtered) == 4


async def test_a_formatter_can_hide_a_whole_traceback(log):
    formatter = logging.Formatter()
    formatter.formatException = lambda _: ""
    add_handler(log, formatter)
    assert await stored_lines(lambda: log.error("failed", exc_info=ValueError(CARD))) == ["failed"]


@pytest.mark.parametrize(
    ("formatters", "expected"),
    [
        ([None, Json()], f"é {CARD} hunter2"),
        ([Json(), None, Masking()], "é *** hunter2"),
        ([Masking(prefix="one: "), Masking(prefix="two: ")], "one: é *** hunter2"),
        ([Masking(), Masking("hunter2")], "(withheld, because the application's log handlers hide different parts of this line)"),
    ],
)
async def test_one_handler_cannot_reveal_what_another_hides(log, formatters, expected):
    for formatter in formatters:
        add_handler(log, formatter)
    assert await stored_lines(lambda: log.info("é %s hunter2", CARD)) == [expected]


async def test_a_filter_that_changes_the_record_applies_even_after_another_handler(log):
    add_handler(log)
    add_handler(log, logging.Formatter("%(asctime)s %(message)s"), accepts=lambda record: setattr(record, "args", ("***",)) or True)
    assert await stored_lines(lambda: log.info("card=%s", CARD)) == ["card=***"]


async def test_a_handler_for_alerts_does_not_hide_other_records(log):
    add_handler(log, level=logging.INFO)
    add_handler(log, level=logging.ERROR)
    assert await stored_lines(lambda: (log.debug("internal"), log.info("started"))) == ["started"]


@pytest.mark.parametrize("handler", [logging.NullHandler(), logging.handlers.QueueHandler(queue.Queue())], ids=["silenced", "queued"])
async def test_records_whose_fate_is_unknown_are_left_out(log, handler):
    log.propagate = False
    log.addHandler(handler)
    assert await stored_lines(lambda: log.error(CARD)) == []


async def test_a_job_log_handler_alone_decides_for_the_records_that_reach_it(log):
    add_handler(log, level=logging.WARNING)
    log.addHandler(own := worker.JobLogHandler(logging.INFO))
    own.setFormatter(Masking())
    log.info("outside any job")
    assert await stored_lines(lambda: (log.debug("internal"), log.info(CARD), log.warning("late"))) == ["***", "late"]
