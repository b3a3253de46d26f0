"""The cluster's warnings on real processes, as the log, the command line and the console show them."""

import signal
import subprocess
import sys
from contextlib import contextmanager
from datetime import timedelta

import pytest
from playwright.async_api import expect

from tests.harness.browser import CHROMIUM, User, open_browser, open_page
from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from wheelsched.cli.cluster.stop_blockers import stop_blockers
from wheelsched.core.instants import format_instant
from wheelsched.runtime.tls import certificate_end_s

pytestmark = pytest.mark.timeout(400)


@contextmanager
def running(cluster):
    try:
        cluster.start()
        yield
    finally:
        for node in cluster.nodes.values():
            node.kill()


def wait_for_risks(cluster, expected):
    def holds():
        status = cluster.ask("n1", "/v1/cluster")
        return status and [(risk["code"], risk["node"]) for risk in status["risks"]] == expected and not stop_blockers(status)

    cluster.wait(f"any node may stop, and the risks are {expected}", holds, pause_s=0.3)


@pytest.mark.blocking_allowed
@pytest.mark.skipif(not CHROMIUM, reason="no chromium on PATH or in WHEELSCHED_CHROMIUM")
@pytest.mark.parametrize("size", [pytest.param(1, marks=pytest.mark.soak), 3])
async def test_a_certificate_with_two_days_left_shows_everywhere_until_it_is_renewed(tmp_path, size):
    """The other certificates and the CA last for only two days in all, and are not overdue."""
    authority, name = Authority(tmp_path), f"n{size}"
    cluster = ClusterProcesses(tmp_path, size, group_count=4, authority=authority)
    if size == 1:
        node = cluster.nodes[name]
        node.settings = {key: value for key, value in node.settings.items() if key.startswith("http.")}
        cluster.write_file({"cluster": {"group_count": 4}, "http": {"port": cluster.http_ports[name]}})
    authority.backdate(name, age=timedelta(days=363), left=timedelta(days=2))
    file, url = str(tmp_path / f"{name}.pem"), cluster.nodes["n1"].url
    expires_at = format_instant(certificate_end_s(file) * 1_000)
    texts = (f"on {name}, a certificate in {file} expires at {expires_at}", "docs/reference/problems.md#wheelschedcertificateexpires")
    with running(cluster):
        wait_for_risks(cluster, [("certificate-expires", name)])
        cluster.wait("the log has the warning", lambda: expires_at in cluster.nodes[name].log())
        assert sum(node.log().count('"certificate_expires"') for node in cluster.nodes.values()) == 1
        shown = print_status("--url", url, "--ca-file", authority.ca_file)
        assert all(text in shown for text in texts), shown
        async with open_browser() as browser, open_page(browser, ignore_https_errors=True) as page:
            await page.goto(f"{url}/ui/#/cluster")
            await User(page).sees(*texts)
            authority.backdate(name, age=timedelta(hours=16), left=timedelta(hours=8))
            cluster.nodes[name].signal(signal.SIGHUP)
            wait_for_risks(cluster, [])
            await page.reload()
            await User(page).sees("and the meta group")
            await expect(page.get_by_text(texts[0])).to_have_count(0)


def print_status(*options):
    return subprocess.check_output([sys.executable, "-m", "wheelsched.cli", "cluster", "status", *options], text=True)
