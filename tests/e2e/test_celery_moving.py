"""Follows the Celery guide's steps for moving to wheelsched and back, and its recipes for applications that have no place for an import."""

import subprocess
from datetime import UTC, datetime, timedelta

import pytest

from tests.harness.celery_workers import WAIT_S, Shop, broker_url, get, guide_block, jobs_of, running_redis, running_script, wait_for
from tests.harness.links import free_ports
from wheelsched.client import Client


def run(script, folder, **variables):
    with running_script(script, folder, **variables) as process:
        assert process.wait(5 * WAIT_S) == 0


def test_moving_in_and_back_keeps_waiting_and_delayed_tasks(node, tmp_path):
    with running_redis() as (redis, _), Client(node.url) as client, Shop(redis, tmp_path) as shop:
        (tmp_path / "shop.py").write_text(
            f"from tests.support.celery_app import make_app\napp = make_app({redis!r}, '.')\napp.set_current()"
        )
        variables = {"REDIS": redis, "WHEELSCHED": broker_url(node.url), "WHEELSCHED_URL": node.url}
        names, now = [f"t{number}" for number in range(20)], datetime.now(UTC).replace(microsecond=0)
        etas = [now + timedelta(days=days) for days in (1, 30, 800)]
        delayed = [shop.send("mark", "delayed", eta=eta) for eta in etas]
        for number, name in enumerate(names):
            shop.send("mark", name, priority=number % 10, serializer="pickle" if number % 2 else "json")

        run(guide_block("Move in"), tmp_path, **variables)
        assert len(client.jobs.list(queue="celery", status="QUEUED").items) == len(names)
        assert [job.status for result in delayed for job in jobs_of(client, result)] == ["SCHEDULED"] * 3
        assert [jobs_of(client, result)[0].fire_at for result in delayed[:2]] == etas[:2]

        payload = bytes(jobs_of(client, delayed[0])[0].payload_raw)
        client.jobs.create("celery", payload, labels={"revoked": "a notice, which must not become a task"})
        for _ in range(5):
            if client.jobs.list(queue="celery", status=["SCHEDULED", "QUEUED", "RETRYING", "RUNNING"]).items:
                run(guide_block("Move back"), tmp_path, **variables)
        worker = shop.start_worker(pool="threads")
        shop.wait_for_runs(*names)
        scheduled = shop.app.control.inspect([worker.name], timeout=WAIT_S).scheduled()[worker.name]
        assert sorted(datetime.fromisoformat(entry["eta"]) for entry in scheduled) == etas
        assert [shop.runs()[name] for name in (*names, "delayed")] == [1] * len(names) + [0]


def test_a_chain_that_began_on_redis_continues_on_wheelsched(node, tmp_path):
    new = broker_url(node.url)
    with running_redis() as (redis, _), Client(node.url) as client, Shop(redis, tmp_path) as shop:
        result = (shop.app.tasks["add"].s(1, 2) | shop.app.tasks["add"].s(4)).delay()
        shop.start_worker(url=new)
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("CELERY_BROKER_READ_URL", redis)
            patch.setenv("CELERY_BROKER_WRITE_URL", new)
            shop.start_worker()
        assert (get(result), len(jobs_of(client, result))) == (7, 1)


def test_a_django_project_needs_only_settings(node, tmp_path):
    (tmp_path / "settings.py").write_text(guide_block("Django: settings.py", broker_url(node.url)))
    (tmp_path / "shop.py").write_text(
        "from celery import Celery\n"
        "app = Celery('shop')\n"
        "app.config_from_object('django.conf:settings', namespace='CELERY')\n"
        "@app.task(name='divide')\n"
        "def divide(): 1 / 0\n"
    )
    script = "celery -A shop call divide; celery -A shop worker -P solo --without-mingle"
    with running_script(script, tmp_path, DJANGO_SETTINGS_MODULE="settings"), Client(node.url) as client:
        (dead,) = wait_for(lambda: client.jobs.list(status="DEAD").items, "the dead letter")
    assert dead.last_error["type"] == "ZeroDivisionError"


def test_flower_shows_workers_and_tasks(node, tmp_path):
    (port,) = free_ports(1)
    options = {"FLOWER_ADDRESS": "127.0.0.1", "FLOWER_PORT": str(port), "FLOWER_UNAUTHENTICATED_API": "true"}

    def fetch(path):
        return subprocess.run(["curl", "-s", f"http://127.0.0.1:{port}{path}"], capture_output=True, text=True, check=False).stdout

    with Shop(broker_url(node.url), tmp_path) as shop:
        worker = shop.start_worker("-E", pool="threads")
        with running_script(guide_block("Flower", shop.url), tmp_path, **options):
            wait_for(lambda: worker.name in fetch("/api/workers?status=1"), "the worker's heartbeat")
            result = shop.send("add", 1, 2)
            wait_for(lambda: "SUCCESS" in fetch(f"/api/task/info/{result.id}"), "the task's events")
