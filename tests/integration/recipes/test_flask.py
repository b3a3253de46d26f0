"""The Flask recipe of `docs/guides/frameworks.md`, with a real worker and PostgreSQL."""

import asyncio
import threading

import pytest

from tests.harness.postgres import postgres_server
from wheelsched.testing import open_test_node
from wheelsched.worker import Fatal

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.slow]

JOB_COUNT = 20
ENDINGS = ("commit", "rollback", "raise", "forget")


@pytest.fixture
def blog(recipe, monkeypatch):
    with postgres_server() as server:
        monkeypatch.setenv("DATABASE_URL", server.url(server.create_database()).replace("postgresql:", "postgresql+psycopg:"))
        names = recipe("guides/frameworks", "flask_context", module=__name__)
        with names["flask_app"].app_context():
            names["db"].create_all()
            engine = names["db"].engine
        yield names
        engine.dispose()


@pytest.mark.parametrize("is_pushed", [False, True], ids=["as in the recipe", "with a context left over from RQ"])
async def test_twenty_concurrent_jobs_commit_or_roll_back_only_their_own_rows(blog, is_pushed):
    app, db, post, flask_app = blog["app"], blog["db"], blog["Post"], blog["flask_app"]
    all_have_written = threading.Barrier(JOB_COUNT, timeout=60)
    rollbacks_are_done = threading.Barrier(JOB_COUNT, timeout=60)

    @app.function("posts", retry={"max_attempts": 1})
    def write(title: str, ending: str) -> list[str]:
        db.session.add(post(title=title))
        db.session.flush()
        all_have_written.wait()
        seen = list(db.session.scalars(db.select(post.title)))
        if ending == "rollback":
            db.session.rollback()
        rollbacks_are_done.wait()
        if ending == "commit":
            db.session.commit()
        if ending == "raise":
            raise Fatal("this row must not be saved")
        return seen

    context = flask_app.app_context()
    if is_pushed:
        context.push()
    endings = {f"post {number}": ENDINGS[number % len(ENDINGS)] for number in range(JOB_COUNT)}
    async with open_test_node(serve=True) as node:
        await node.client.jobs.create_many([write.new(title, ending) for title, ending in endings.items()])
        worker = asyncio.create_task(app.serve(url=node.url))
        try:
            jobs = [job async for job in node.client.jobs.iterate(queue="posts")]
            outcomes = await asyncio.gather(*(write.wait(job, timeout_s=90) for job in jobs), return_exceptions=True)
            await blog["publish"].wait(await blog["publish"].delay_async("published"), timeout_s=90)
        finally:
            app.stop()
            await worker
    if is_pushed:
        context.pop()

    assert len(jobs) == JOB_COUNT
    for job, outcome in zip(jobs, outcomes, strict=True):
        title, ending = job.payload["args"]
        assert "must not be saved" in str(outcome) if ending == "raise" else outcome == [title]
    with flask_app.app_context():
        assert db.engine.pool.checkedout() == 0
        saved = sorted(db.session.scalars(db.select(post.title)))
    assert saved == sorted([*(title for title, ending in endings.items() if ending == "commit"), "published"])
