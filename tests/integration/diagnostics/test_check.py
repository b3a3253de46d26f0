"""`wheelsched check` against a node on a virtual clock, from a job's failure to the message in an inbox."""

import asyncio
import io
import json
import re
import sys

import pytest
from requests import Response
from requests.adapters import HTTPAdapter

from tests.harness.inboxes import WEBHOOK_SECRET
from tests.harness.pages import ROOT
from tests.integration.diagnostics import check_site
from tests.integration.diagnostics.check_site import HOUR_S, failed_counts
from tests.support.threaded_servers import http_server
from wheelsched.cli.check import command, failures, sending
from wheelsched.cli.check.tenant_api import TenantApi
from wheelsched.core.tokens import new_token
from wheelsched.services.diagnostics import recent_jobs

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed, pytest.mark.timeout(300)]

site = check_site.site


async def test_the_error_of_several_jobs_is_marked_as_the_latest(site):
    await site.fail(error="no tax rate")
    await site.node.advance(s=1)
    await site.fail(error="card blocked")
    assert await site.check() == 1
    assert "2 jobs of task pay in queue shop failed\n  latest error: card blocked" in site.mail.take()[0]


@pytest.mark.parametrize("interval_min", [60, pytest.param(5, marks=pytest.mark.soak)])
async def test_a_healthy_day_sends_nothing(site, interval_min):
    await site.schedule("*/5 * * * *" if interval_min == 5 else "0 * * * *", overlap="forbid")
    actions = {
        120: lambda: site.client.queues.pause("shop"),
        300: lambda: site.client.queues.resume("shop"),
        480: lambda: site.client.schedules.pause("sync"),
        720: lambda: site.client.schedules.resume("sync"),
        900: site.node.graceful_restart,
    }
    for minute in range(interval_min, 1_441, interval_min):
        await site.node.advance(s=interval_min * 60 - 20)
        if minute in actions:
            await actions[minute]()
        await site.finish("retryable_failure", retry_after_s=1)
        await site.node.advance(s=20)
        await site.finish("succeeded")
        assert (await site.check("--overdue", "4h"), site.out, site.err) == (0, "", "")  # longer than the queue's pause
    skipped = (await site.client.schedules.get("sync")).skipped
    assert skipped["overlap"] and skipped["paused"] and site.mail.messages == site.chat.messages == []


@pytest.mark.parametrize("every_min", [60, pytest.param(1, marks=pytest.mark.soak)])
async def test_a_line_that_fails_all_day_sends_a_few_messages_that_count_everything(site, every_min):
    await site.schedule("* * * * *" if every_min == 1 else "0 * * * *")
    for minute in range(0, 1_441, every_min):
        await site.node.advance(s=60 * every_min)
        await site.finish("fatal_failure", error=f"error {minute:x}")
        if minute % 5 == 0:
            assert await site.check() == 1
    expected = [1, 10, 100, 360, 360, 360] if every_min == 1 else [1, 6, 6, 6, 6]
    assert failed_counts(site.mail) == failed_counts(site.chat) == expected and len(site.mail.messages) == len(expected)


async def test_a_failure_arrives_after_three_hours_without_the_mail_server_and_the_chat_gets_it_once(site):
    await site.fail()
    site.mail.is_down = True
    for _ in range(3):
        assert await site.check() == 6
        assert site.err == "error: cannot deliver to line 1 (mailto://) of --notify-file; check that URL and its service\n"
        await site.node.advance(s=HOUR_S)
    site.mail.is_down = False
    assert await site.check() == await site.check() == 0
    assert failed_counts(site.mail) == failed_counts(site.chat) == [1] and "declined" in site.mail.text


async def test_an_outage_that_could_not_be_delivered_is_explained_when_it_clears(site):
    await site.node.crash()
    site.mail.is_down = True
    assert await site.check() == 6
    await site.node.open()
    site.mail.is_down = False
    await site.check()
    assert "could not deliver" in site.mail.text and "could not deliver" not in site.chat.text


async def test_a_url_in_json_loses_its_path_but_not_the_text_after_it(site):
    await site.fail(log=[r'{"u":"http:\/\/127.0.0.1\/S7","error":"disk_full"}', "\x1b]0;title\x07done"])
    await site.check()
    assert '| {"u":"127.0.0.1/…","error":"disk_full"}\n  | done' in site.out


@pytest.mark.parametrize("has_state", [True, False])
async def test_a_failure_arrives_after_three_hours_without_the_node(site, has_state):
    if has_state:
        await site.check()
    await site.fail()
    await site.node.crash()
    for _ in range(3):
        assert await site.check() == 5
        site.node.clock.advance(ms=HOUR_S * 1000)
    await site.node.open()
    assert await site.check() == 1
    outage, recovery = site.mail.messages
    assert "no node is available" in outage and "declined" in recovery and "Cleared: unavailable" in recovery


@pytest.mark.parametrize("hours", [3, 50])
async def test_a_failure_arrives_after_hours_without_a_check_even_if_its_event_has_expired(site, hours):
    await site.check()
    await site.fail()
    await site.node.advance(s=hours * HOUR_S)
    assert bool((await site.client.events.list()).items) == (hours < 24)
    assert (await site.check(), await site.check(), failed_counts(site.mail)) == (1, 0, [1])


async def test_a_job_counts_by_when_it_died_and_again_after_a_redrive(site):
    await site.fail("old")
    job = await site.client.jobs.create("shop", labels={"task": "backup"})
    await site.node.advance(s=30 * HOUR_S)
    for _ in range(2):
        await site.finish("fatal_failure")
        await site.check("--repeat", 0)
        assert await site.counts("--ignore", "backup") == {}
        await site.client.jobs.redrive(job.job_id)
    assert failed_counts(site.mail) == [1, 1] and "task old" not in site.mail.text


async def test_every_missed_occurrence_counts_once_and_those_of_a_pause_do_not(site):
    await site.schedule(missed_runs={"policy": "skip"})
    for minutes in (180, 1, 7):
        await site.client.schedules.pause("sync")
        await site.node.advance(s=600)
        await site.client.schedules.resume("sync")
        await site.outage(minutes * 60)
        assert await site.counts("--state", site.state, "--repeat", 0) == {("schedule sync", "skipped"): minutes}
    assert await site.counts("--since", "1d") == {("schedule sync", "skipped"): 188}


async def test_with_overdue_off_skips_for_overlap_count_only_after_an_hour_without_a_success(site):
    await site.schedule(overlap="forbid")
    await site.node.advance(s=60)
    await site.finish("succeeded")
    await site.node.advance(s=60)
    (hung,) = await site.client.claim("shop", lease_s=HOUR_S)
    await site.node.advance(s=50 * 60)
    assert await site.check("--overdue", 0) == 0
    await site.client.heartbeat(hung.lease_token)
    await site.node.advance(s=15 * 60)
    assert await site.check("--overdue", 0) == 1
    assert "15 jobs of schedule sync in queue shop never ran, because an earlier" in site.mail.text and hung.job_id in site.mail.text


async def test_the_skips_of_a_paused_queue_do_not_count_while_the_first_run_after_it_is_going(site):
    await site.schedule(overlap="forbid")
    await site.client.queues.pause("shop")
    await site.node.advance(s=600)
    await site.client.queues.resume("shop")
    assert await site.client.claim("shop") and await site.check() == 0


async def test_a_problem_is_repeated_after_six_hours_and_clears_only_when_that_was_read(site):
    await site.client.jobs.create("shop")
    for hours, count in ((1, 1), (5, 0), (1, 1)):
        await site.node.advance(s=hours * HOUR_S)
        assert await site.check() == 1
        assert ["Problem no-worker in queue shop" in text for text in site.mail.take()] == [True] * count
    await site.node.crash()
    assert await site.check() == 5 and "Cleared" not in site.mail.text
    await site.node.open()
    await site.finish("succeeded")
    assert await site.check() == await site.check() == 0
    assert site.mail.text.count("Cleared: no-worker in queue shop") == 1


async def test_an_unknown_problem_code_is_passed_on(site, monkeypatch):
    def get(api, path, original=TenantApi.get, **query):
        if path == "/v1/overview":
            return {"trouble": [{"code": "brand-new", "queue": queue, "detail": "it hurts"} for queue in (None, "shop")]}
        return original(api, path, **query)

    monkeypatch.setattr(TenantApi, "get", get)
    assert await site.check("--ignore", "brand-new") == 0 and await site.check() == 1
    assert "brand-new: it hurts" in site.chat.text and "brand-new in queue shop: it hurts" in site.chat.text


async def test_a_mistyped_queue_is_a_problem_and_the_others_are_checked(site):
    await site.fail()
    assert await site.check("shpo", "shop") == 1
    assert "not-checked in queue shpo" in site.mail.text and "declined" in site.mail.text


async def test_messages_and_the_state_have_no_secrets_and_no_markup(site):
    token = new_token()
    log = ["too-early", *["filler"] * 5, site.chat.url, f"T={token}", "postgres://u:hunter2@db/x 'https://ping.example/hunter2'"]
    log += ["\x1b[31m@channel\x07\u202e <!here> [pay](//evil.example) ```", "x" * 2_000]
    await site.fail("@all", "see https://u:hunter2@example.org", log)
    await site.check()
    for inbox in (site.mail, site.chat):
        assert "'ping.example/…'" in inbox.text and inbox.text.count("\n  | ") == 10 and len(inbox.text) < 1_200
        assert not re.search("[@<`\x1b\x07\u202e]|]\\(", inbox.text)
    everything = site.mail.text + site.chat.text + site.out + site.err + site.state.read_text()
    assert not re.search(f"{token}|{WEBHOOK_SECRET}|hunter2|a-payload|too-early|{site.mail.address}", everything)
    assert "filler" not in (await site.run("--no-logs"))[1] + site.state.read_text()


async def test_private_content_is_left_out_although_the_caller_may_read_it(site):
    await site.client.queues.set("shop", private=True)
    await site.post("/v1/jobs", queue="public", tasks={"charge": {"queue": "shop"}})
    await site.fail(error="card-number", log=["card-number"])
    await site.check()
    assert "queue is private" in site.mail.text and "flow task charge is DEAD" in site.mail.text
    assert "card-number" not in site.mail.text + site.chat.text + site.out + site.state.read_text()


async def test_many_groups_make_one_message_that_fits_its_service(site):
    for number in range(25):
        await site.fail(f"task-{number}", log=["é" * 200] * 10)
    await site.check()
    assert 3_000 < len(site.chat.text.encode()) <= 4_000 < len(site.mail.text.encode()) < 8_200
    assert "Left out: 5 items and" in site.chat.text and failed_counts(site.chat) == [25] and site.out.count("error: declined") == 25
    await site.node.advance(s=12 * HOUR_S)
    assert len(await site.counts(*site.chat.text.rpartition("wheelsched check")[2].split())) == 25


async def test_a_burst_is_counted_once_and_leaves_a_small_state(site, monkeypatch):
    monkeypatch.setattr(failures, "SEEN_MAX", 5)
    for _ in range(10):
        await site.fail(count=3)
        await site.node.advance(s=0.01)
    assert (await site.check(), await site.check(), failed_counts(site.mail)) == (1, 0, [30])
    assert site.state.read_text().count("job_") == 6 + 3  # Each ledger names the job of its last message.


async def test_a_scan_stops_at_the_start_of_its_period_and_says_if_it_cannot_get_there(site, monkeypatch):
    monkeypatch.setattr(recent_jobs, "SCANNED_MAX", 5)
    monkeypatch.setattr(failures, "PAGES_MAX", 2)
    await site.fail()
    for _ in range(30):
        await site.client.jobs.create("shop", delay_s=9 * HOUR_S)
    assert "oldest failures were not counted" in (await site.run())[1]
    await site.node.advance(s=2 * HOUR_S)
    assert await site.run() == (0, "", "")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_a_bad_line_is_reported_by_number_and_gets_its_backlog_once_corrected(site, encoding):
    lines = [f" {site.chat.url}  # chat", "", "# mail", "mialto://u:hunter2@127.0.0.1", "hunter2", f"json://{site.chat.address}"]
    site.urls.write_bytes("\r\n".join(lines).encode(encoding))
    await site.fail()
    assert await site.check() == 6
    assert re.findall(r"line \d \(.*?\)", site.err) == ["line 4 (mialto://)", "line 5 (no scheme)"] and "hunter2" not in site.err
    await site.node.advance(s=3 * HOUR_S)
    site.urls.write_text(f"{site.mail.url}\n{site.chat.url}")
    assert (await site.check(), failed_counts(site.mail), failed_counts(site.chat)) == (0, [1], [1, 1])


async def test_a_stalled_destination_does_not_hold_up_the_next(site):
    await site.fail()
    site.mail.responds.clear()
    checking = asyncio.create_task(site.check())
    while not site.chat.messages and not checking.done():  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    site.mail.responds.set()
    assert (await checking, failed_counts(site.mail), failed_counts(site.chat)) == (1, [1], [1])


async def test_a_delivery_that_takes_too_long_has_failed(site, monkeypatch):
    monkeypatch.setattr(sending, "SEND_S_MAX", 0.05)
    site.urls.write_text(site.mail.url)
    site.mail.responds.clear()
    assert await site.check("--test") == 6 and "cannot deliver to line 1" in site.err


async def test_checks_that_share_a_state_file_send_a_failure_once(site):
    await site.fail()
    assert sorted(await asyncio.gather(*(site.check() for _ in range(3)))) == [0, 0, 1]
    await site.fail("ship")
    await site.run("--state", site.state)  # A look from a terminal takes nothing away from the mail.
    await site.check()
    assert failed_counts(site.mail) == [1, 1]


@pytest.mark.parametrize("content", [b"", b'{"salt": "AA', b"[1]", b"\xff\x00"])
async def test_a_damaged_state_falls_back_to_since(site, content):
    await site.fail()
    site.state.write_bytes(content)
    assert await site.check() == 1 and "is damaged" in site.err
    assert site.state.with_suffix(".json.damaged").read_bytes() == content
    assert (await site.check(), site.err, failed_counts(site.mail)) == (0, "", [1])


async def test_a_check_that_cannot_work_never_exits_like_a_report(site, monkeypatch):
    await site.fail()
    assert await site.check("--state", site.state / "missing") == 6 and "writable directory" in site.err
    assert await site.check("--state", site.urls) == 2
    assert await site.check("--notify-file", site.chat.url) == 2 and WEBHOOK_SECRET not in site.err
    with monkeypatch.context() as patch:
        patch.setattr(command, "send_all", lambda _: 1 / 0)
        assert await site.check() == 6
    assert await site.check() == 1 and failed_counts(site.mail) == [1]


async def test_without_apprise_the_report_works_and_delivery_says_what_to_install(site, monkeypatch):
    monkeypatch.setitem(sys.modules, "apprise", None)
    await site.fail()
    assert await site.counts() == {("task pay", "dead"): 1}
    assert await site.check() == 2 and "wheelsched[notify]" in site.err


@pytest.mark.parametrize("separator", [" ", ",", ", "])
async def test_a_line_with_two_urls_gets_a_warning_that_quotes_neither(site, separator):
    site.urls.write_text(f"json://{site.chat.address}/a{separator}{site.chat.url}")
    await site.check()
    assert "line 1 (json://) of --notify-file seems to have several URLs" in site.err and WEBHOOK_SECRET not in site.err


@pytest.mark.parametrize(("query", "timeout_s"), [("", 30), ("?rto=7", 7), ("?:porto=1", 30)])
async def test_a_webhook_gets_thirty_seconds_to_respond_unless_its_url_says_otherwise(site, monkeypatch, query, timeout_s):
    def send(adapter, request, original=HTTPAdapter.send, **options):
        timeouts.append(options["timeout"][1])
        return original(adapter, request, **options)

    timeouts = []
    monkeypatch.setattr(HTTPAdapter, "send", send)
    site.urls.write_text(f"json://{site.chat.address}/{query}")
    assert (await site.check("--test"), timeouts) == (0, [timeout_s])


@pytest.mark.parametrize("scheme", ["opsgenie", "jira"])
async def test_a_test_message_opens_an_alert_as_a_report_does(site, monkeypatch, scheme):
    def send(adapter, request, **options):
        titles.append(json.loads(request.body)["message"])
        response = Response()
        response.status_code, response.raw = 202, io.BytesIO(b'{"requestId": "1"}')
        return response

    titles = []
    monkeypatch.setattr(HTTPAdapter, "send", send)
    site.urls.write_text(f"{scheme}://key")
    assert (await site.check("--test"), titles) == (0, ["wheelsched: test message"])


async def test_a_message_has_the_type_success_only_when_no_problem_remains(site):
    for queue in ("mail", "shop"):
        await site.enqueue(queue)
    await site.node.advance(s=600)
    with http_server("127.0.0.1", lambda _: b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n") as pager:
        site.urls.write_text(pager.url.replace("http", "json"))
        await site.check()
        for queue in ("mail", "shop"):
            await site.drain(queue)
            await site.check()
    assert [json.loads(request.body)["type"] for request in pager.received] == ["failure", "failure", "success"]


@pytest.mark.parametrize("scheme", ["json", "mmost"])
async def test_with_the_guides_urls_a_redirect_to_a_login_page_is_no_delivery(site, scheme):
    def respond(request):
        status = b"200 OK" if request.path == "/login" else b"307 Temporary Redirect\r\nLocation: /login"
        return b"HTTP/1.1 %s\r\nContent-Length: 0\r\n\r\n" % status

    rest = re.search(rf"`{scheme}s://[^/]+(.*?)`", (ROOT / "docs/operate/notifications.md").read_text())[1]
    with http_server("127.0.0.1", respond) as proxy:
        site.urls.write_text(proxy.url.replace("http", scheme) + rest)
        assert await site.check("--test") == 6 and "cannot deliver" in site.err
