"""A job's log has only what the worker alone prints, or what the application gives to a `JobLogHandler`."""

import json
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

# Each setup runs between the two steps of the worker command's logging, which change the whole process.
PROGRAM = """
import asyncio, io, json, logging, sys
from structlog.testing import capture_logs

methods = lambda: (logging.Logger.makeRecord, logging.Logger.callHandlers, logging.Handler.handle)
original = methods()
from wheelsched.testing import perform
from wheelsched.worker import JobLogHandler
from wheelsched.worker.attempt import logs

class MaskingHandler(logging.StreamHandler):
    def emit(self, record):
        self.stream.write(record.getMessage().replace("4111", "***"))

class MaskingFormatter(logging.Formatter):
    def format(self, record):
        return super().format(record).replace("4111", "***")

def masked(handler):
    handler.setFormatter(MaskingFormatter())
    return handler

def handle(job):
    shop.debug("internal")
    shop.info("charging %s", 4111)
    shop.error("failed", exc_info=KeyError("k"))

shop, found = logging.getLogger("shop"), {}
for name, (at_import, at_start) in json.loads(sys.argv[1]).items():
    logging.root.handlers, shop.handlers = [], []
    logs.choose("info", "text")
    logs.before_import()
    exec(at_import)
    logs.after_import()
    exec(at_start)
    with capture_logs() as events:
        logs.after_start(keeps_job_logs=True)
    found[name] = [[line.message for line in asyncio.run(perform(handle)).log], len(events)]
assert methods() == original
print(json.dumps(found))
"""
PLAIN, MASKED = (["charging " + card, "failed\nKeyError: 'k'"] for card in ("4111", "***"))
# What runs at import and in a start hook, the job's log, and whether the worker says at its start that records are left out.
SETUPS = {
    "none": ("", "", PLAIN, False),
    "a level": ("logging.basicConfig(level=logging.INFO)", "", PLAIN, False),
    "a handler that masks in emit": ("logging.root.addHandler(MaskingHandler())", "", [], True),
    "a stream of its own": ("logging.basicConfig(stream=io.StringIO())", "", [], True),
    "a handler on another logger": ("logging.basicConfig(); shop.addHandler(MaskingHandler())", "", [], False),
    "a later handler": ("", "logging.root.addHandler(MaskingHandler())", [], True),
    "a later formatter": ("", "masked(logging.root.handlers[0])", [], True),
    "a later filter": ("", "logging.root.handlers[0].addFilter(lambda record: not record.args)", PLAIN[1:], False),
    "a JobLogHandler": ("logging.root.addHandler(masked(JobLogHandler()))", "", MASKED, False),
    "a JobLogHandler on another logger": ("shop.addHandler(masked(JobLogHandler()))", "", MASKED, False),
}


def test_a_record_is_stored_only_if_the_worker_alone_prints_it_or_a_job_log_handler_gets_it():
    setups = json.dumps({name: setup[:2] for name, setup in SETUPS.items()})
    done = subprocess.run([sys.executable, "-c", PROGRAM, setups], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {name: list(setup[2:]) for name, setup in SETUPS.items()}
    assert done.stderr.count("charging 4111") == 6  # A JobLogHandler alone does not keep the worker from printing.
