"""Object storage against an imitation of S3 on loopback: errors, retries, large objects, and backups that meet in one place."""

from __future__ import annotations

import asyncio
import inspect
import io
import random
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from tests.harness.node import open_test_node
from tests.harness.objects import MockBucket, S3Request, S3Response, archived, mock_bucket, names_in, s3_error
from wheelsched.cli import main
from wheelsched.core.errors import InvalidRequest, Unavailable
from wheelsched.core.invariants import InvariantBroken
from wheelsched.runtime.error_boundary import LogAndSuppressErrors
from wheelsched.services.backup import verify
from wheelsched.services.backup.object_store import fetch
from wheelsched.store import object_store
from wheelsched.store.object_store import PIECE_BYTES, ObjectStore
from wheelsched.store.object_store_errors import describe

pytestmark = pytest.mark.slow

URL = "s3://bucket/nightly"
DAY_S = 86_400


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[MockBucket]:
    with mock_bucket(monkeypatch) as bucket:
        yield bucket


def failures(logs: list[Any]) -> list[str]:
    return [line["error"] for line in logs if line["event"] == "object_store_failed"]


# A failing store affects only the work that needs it


@pytest.mark.parametrize("password", ["hush", "hush@hush", "hush%2Fhush"])
async def test_a_password_in_the_endpoint_is_not_logged(bucket: MockBucket, monkeypatch: pytest.MonkeyPatch, password: str) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://user:{password}@127.0.0.1:{bucket.server_port}")
    bucket.intercept = lambda _: s3_error(403, "AccessDenied")
    with capture_logs() as logs, pytest.raises(Unavailable) as raised:
        await ObjectStore(URL, "backups.url").get("a")
    (told,) = failures(logs)
    assert f"http://127.0.0.1:{bucket.server_port}/bucket/nightly/a" in told and "hush" not in told + str(raised.value.__cause__)


async def test_a_panic_in_the_library_is_unavailable(bucket: MockBucket, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(object_store, "environment_problem", lambda *_: "")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "dummy\n")
    with pytest.raises(Unavailable):
        await ObjectStore(URL, "blobs.url").size("a")


@pytest.mark.parametrize(
    ("name", "value"),
    [("AWS_ACCESS_KEY_ID", "hush\n"), ("AWS_SECRET_ACCESS_KEY", "hush\n"), ("AWS_SESSION_TOKEN", "hush\n"), ("AWS_ENDPOINT_URL", None)],
)
async def test_a_typo_in_the_environment_is_logged_at_the_start_and_other_jobs_go_on(
    bucket: MockBucket, monkeypatch: pytest.MonkeyPatch, name: str, value: str | None
) -> None:
    monkeypatch.setenv(name, value or f"127.0.0.1:{bucket.server_port}")
    with capture_logs() as logs:
        async with open_test_node(settings={"blobs": {"url": URL}}) as node:
            (told,) = failures(logs)
            assert told.startswith(name) and "hush" not in told
            with pytest.raises(Unavailable):
                await node.client.put_blob(b"1")
            await node.advance(s=DAY_S)
            await node.client.jobs.create("q")
    assert not bucket.requests


OPERATIONS = [name for name, _ in inspect.getmembers(ObjectStore, inspect.isfunction) if not name.startswith("_")]


@pytest.mark.parametrize("operation", OPERATIONS)
async def test_no_exception_from_a_store_stops_a_background_task(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, operation: str) -> None:
    """Advancing the clock runs every periodic task of the node, so a new one that uses a store is covered too."""

    def fail(*_arguments: object, **_options: object) -> None:
        raise RuntimeError("a bug")

    blobs, archive = (tmp_path / "blobs").as_uri(), (tmp_path / "archive").as_uri()
    async with open_test_node(settings={"blobs": {"url": blobs}, "archive": {"url": archive}}) as node:
        await node.client.put_blob(b"1")
        await node.cancel(await node.create("q"))
        with monkeypatch.context() as patch, capture_logs():
            patch.setattr(ObjectStore, operation, fail)
            await node.advance(s=31 * DAY_S)
        await node.advance(s=DAY_S)
        await node.advance(s=7 * DAY_S)
    assert (len(archived(archive)), names_in(blobs)) == (1, [])


@pytest.mark.parametrize("error", [asyncio.CancelledError(), InvariantBroken("never_lost"), ExceptionGroup("", [InvariantBroken("")])])
def test_cancellation_and_broken_invariants_are_not_contained(error: BaseException) -> None:
    with pytest.raises(type(error)), LogAndSuppressErrors("test"):
        raise error


# Errors


async def test_an_object_is_missing_only_if_its_bucket_exists(bucket: MockBucket) -> None:
    assert await ObjectStore(URL, "blobs.url").size("a") is None
    with capture_logs() as logs, pytest.raises(Unavailable):
        await ObjectStore("s3://other/nightly", "blobs.url").size("a")
    assert failures(logs)[0].endswith("NoSuchBucket")


async def test_an_error_is_one_line_with_the_code_and_without_the_signed_request(bucket: MockBucket) -> None:
    bucket.intercept = lambda _: s3_error(403, "SignatureDoesNotMatch", "<CanonicalRequest>x-amz-security-token:hush</CanonicalRequest>")
    with capture_logs() as logs, pytest.raises(Unavailable) as raised:
        await ObjectStore(URL, "blobs.url").put("a", io.BytesIO(b"1"))
    (told,) = failures(logs)
    assert told.endswith("403 Forbidden: SignatureDoesNotMatch") and "\n" not in told and "hush" not in told
    assert str(raised.value.__cause__) == told, "this is what verify and restore print"


def test_an_error_says_that_a_profile_is_not_read() -> None:
    error = OSError("no credentials")
    assert "AWS_PROFILE and ~/.aws are not read" in describe(error, URL, {"AWS_PROFILE": "ops"})
    assert describe(error, URL, {"AWS_PROFILE": "ops", "AWS_ACCESS_KEY_ID": "dummy"}) == "no credentials"


# Retries


def throttle(bucket: MockBucket, method: str, count: int) -> None:
    """Reject the next `count` requests with this method."""
    responses = [s3_error(503, "SlowDown")] * count
    bucket.intercept = lambda request: responses.pop() if request.method == method and responses else None


async def test_backups_and_the_archive_outlast_throttling_that_fails_an_upload(bucket: MockBucket) -> None:
    async with open_test_node(settings={"blobs": {"url": "s3://bucket/blobs"}, "archive": {"url": "s3://bucket/archive"}}) as node:
        throttle(bucket, "PUT", 3)
        with pytest.raises(Unavailable):
            await node.client.put_blob(b"1")
        throttle(bucket, "PUT", 3)
        assert (await node.node.backups.take(URL)).state == "done"
        await node.cancel(await node.create("q"))
        throttle(bucket, "PUT", 3)
        with capture_logs() as logs:
            await node.advance(s=31 * DAY_S)
    assert not failures(logs) and any(key.startswith("archive/") for key in bucket.objects)


def test_verify_outlasts_throttling(bucket: MockBucket) -> None:
    async def back_up() -> None:
        async with open_test_node() as node:
            await node.node.backups.take(URL)

    asyncio.run(back_up())
    throttle(bucket, "GET", 3)
    with pytest.raises(SystemExit) as ended:
        main(["verify", URL])
    assert ended.value.code == 0


# Large objects


async def test_parts_grow_so_that_their_number_stays_within_the_limit(bucket: MockBucket, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(object_store, "_PARTS_MAX", 2)
    data = random.randbytes(11 * 2**20 + 1)
    await ObjectStore(URL, "the backup").put("a", io.BytesIO(data))
    assert len(bucket.parts) == 2 and bucket.objects["nightly/a"] == data


async def test_pieces_are_requested_together_and_arrive_in_order(bucket: MockBucket) -> None:
    data = bucket.objects["nightly/a"] = random.randbytes(4 * PIECE_BYTES - 1)
    together = threading.Barrier(4, timeout=10)

    def wait_for_all(_request: S3Request) -> None:
        together.wait()

    bucket.intercept = wait_for_all
    assert b"".join([piece async for piece in ObjectStore(URL, "blobs.url").pieces("a", len(data))]) == data


async def test_slow_readers_share_a_bound_on_what_is_read_ahead(bucket: MockBucket) -> None:
    bucket.objects["nightly/a"] = bytes(100)
    store = ObjectStore(URL, "blobs.url")
    for _ in range(2):
        readers: list[Any] = [store.pieces("a", 100, piece_bytes=1) for _ in range(20)]
        for reader in readers:
            await anext(reader)
        assert store._ahead_count == object_store._AHEAD_TOTAL_MAX
        for reader in readers:
            await reader.aclose()
        assert store._ahead_count == 0


# Backups


@pytest.mark.parametrize("place", ["bucket", "directory"])
async def test_of_two_backups_to_one_place_exactly_one_succeeds(bucket: MockBucket, tmp_path: Path, place: str) -> None:
    both_have_listed = threading.Barrier(2, timeout=10)

    def list_together(request: S3Request) -> S3Response | None:
        if "list-type" not in request.query:
            return None
        response = bucket.respond(request, "", b"")
        both_have_listed.wait()
        return response

    bucket.intercept = list_together
    async with open_test_node() as first, open_test_node() as second:
        await second.client.jobs.create("q")  # both nodes have the same seed, and need different backup ids
        path = URL if place == "bucket" else str(tmp_path)
        results = await asyncio.gather(first.node.backups.take(path), second.node.backups.take(path), return_exceptions=True)
    (winner,) = [result for result in results if not isinstance(result, InvalidRequest)]
    bucket.intercept = lambda _: None
    if place == "bucket":
        await fetch(ObjectStore(URL, "the backup"), tmp_path)
    assert not isinstance(winner, BaseException) and verify(tmp_path) == (winner.manifest, [])


async def test_a_claim_whose_response_was_lost_is_still_ours(bucket: MockBucket) -> None:
    def store_then_fail(request: S3Request) -> S3Response | None:
        if bucket.objects:
            return None
        bucket.objects[request.key] = b"first"
        return s3_error(500, "InternalError")

    bucket.intercept = store_then_fail
    store = ObjectStore(URL, "the backup")
    assert [await store.claim("a", owner) for owner in (b"first", b"second")] == [True, False]


async def test_a_server_without_conditional_writes_can_still_be_claimed(bucket: MockBucket) -> None:
    bucket.intercept = lambda request: s3_error(501, "NotImplemented") if request.is_conditional else None
    assert await ObjectStore(URL, "the backup", is_patient=False).claim("a", b"first")
    assert bucket.objects == {"nightly/a": b"first"}


async def test_an_empty_folder_object_is_not_part_of_a_backup(bucket: MockBucket, tmp_path: Path) -> None:
    bucket.objects["nightly/"] = b""
    async with open_test_node() as node:
        record = await node.node.backups.take(URL)
    await fetch(ObjectStore(URL, "the backup"), tmp_path)
    assert verify(tmp_path) == (record.manifest, [])


async def test_an_object_that_is_already_gone_does_not_end_a_deletion(monkeypatch: pytest.MonkeyPatch) -> None:
    """Like Google Cloud Storage, this backend stops at the first missing object."""
    left = {"a", "c", "d"}

    class Backend:
        def delete(self, names: str | list[str]) -> None:
            for name in [names] if isinstance(names, str) else names:
                if name not in left:
                    raise FileNotFoundError(name)
                left.remove(name)

    monkeypatch.setattr(object_store, "_backend_of", lambda *_: Backend())
    await ObjectStore("gs://bucket", "blobs.url").delete(["a", "b", "c", "d"])
    assert left == set()
