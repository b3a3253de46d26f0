"""The examples of the guides to retries, steps and queue limits have the effects that those guides promise."""

import re
from contextlib import closing
from unittest.mock import Mock

import pytest

from tests.harness.pages import ROOT, blocks_of
from wheelsched.client import Client
from wheelsched.worker import App, Fatal, SoftTimeout

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.slow]


@pytest.fixture
def client(node):
    with closing(Client()) as client:
        yield client


def run_block(guide, text, client):
    (block,) = (block for block in blocks_of(ROOT / f"docs/{guide}.md") if text in block.text)
    exec(block.text, names := {"client": client})
    if names["client"] is not client:
        names["client"].close()


@pytest.mark.parametrize(("card", "wait_s"), [("busy bank", 60), ("bank holiday", 3600)])
def test_a_payment_waits_as_long_as_it_asks_and_gets_ten_attempts(node, recipe, card, wait_s):
    names = recipe("start/retries", "pay")
    names["pay"].delay(card)
    for _ in range(9):
        assert [end.status for end in node.work_off(names["app"])] == ["RETRYING"]
        node.advance(s=wait_s - 1)
        assert not node.work_off(names["app"])
        node.advance(s=1)
    assert [end.status for end in node.work_off(names["app"])] == ["DEAD"]


def test_a_blocked_card_dies_at_once_and_is_redriven(node, recipe, client):
    names = recipe("start/retries", "pay")
    job = names["pay"].delay("stolen")
    assert [end.status for end in node.work_off(names["app"])] == ["DEAD"]
    run_block("start/retries", "change_many", client)
    node.advance(s=1)
    assert client.jobs.get(job.job_id).status == "QUEUED"


def test_the_hook_reports_a_dead_job(node, recipe, client, capsys):
    names = recipe("start/retries", "mark_failed")

    @names["app"].function("refunds")
    def refund():
        raise Fatal("the card is blocked")

    job = refund.delay()
    node.work_off(names["app"])
    assert capsys.readouterr().out == ""  # Only a real worker runs the hook, as the guide to testing says.
    names["mark_failed"](client.jobs.get(job.job_id))
    assert re.search(f"{job.job_id} has failed: .*the card is blocked", capsys.readouterr().out)


@pytest.mark.parametrize(("error", "status", "mails"), [(None, "SUCCEEDED", 0), (OSError, "SUCCEEDED", 1), (SoftTimeout, "RETRYING", 0)])
def test_a_mail_follows_a_failed_text_but_not_a_stop(node, recipe, error, status, mails):
    notify, app = recipe("guides/steps", "notify")["notify"], App()
    customer = Mock(send_text=Mock(side_effect=error, return_value=None), send_mail=Mock(return_value=None))
    app.task("notices")(lambda job: notify(job, customer)).create_blocking()
    assert [end.status for end in node.work_off(app)] == [status]
    assert customer.send_mail.call_count == mails


def test_a_retry_skips_the_tables_that_were_exported(node, recipe):
    names = recipe("guides/steps", "export_all")
    names["export"] = export = Mock(side_effect=[5, OSError("the disk is full"), 6])
    names["export_all"].delay(["users", "orders"])
    node.work_off(names["app"])
    node.advance(s=10)
    assert [end.result for end in node.work_off(names["app"])] == [11]
    assert [call.args[0] for call in export.call_args_list] == ["users", "orders", "orders"]


def test_five_mails_start_each_second_until_twenty_are_running(node, client):
    run_block("guides/queues", "max_concurrency", client)
    for _ in range(25):
        client.jobs.create("mail")
    starts = []
    for _ in range(5):
        node.advance(s=1)
        starts.append(len(client.claim("mail", jobs_max=25)))
    assert starts == [5, 5, 5, 5, 0]


def test_a_paused_queue_resumes_by_itself_and_a_strict_rate_allows_no_burst(node, client):
    run_block("guides/queues", "rate_burst", client)
    run_block("guides/queues", "queues.pause", client)
    for _ in range(2):
        client.jobs.create("partner")
    node.advance(s=119)
    assert not client.claim("partner")
    node.advance(s=2)
    assert len(client.claim("partner", jobs_max=2)) == 1
