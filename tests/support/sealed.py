"""An app with a codec, and handlers without an app, which pool processes can import."""

from __future__ import annotations

from tests.support.vault import KEY
from wheelsched.client import Client, Codec, NewJob
from wheelsched.worker import App, Retry


def encrypt(data):
    return KEY.encrypt(data)


def decrypt(data):
    return KEY.decrypt(data)


CODEC = Codec(encrypt, decrypt)
app = App("http://127.0.0.1:1", wait_s=0.1, slots=2, codec=CODEC)


@app.task("echo")
async def echo(job):
    await job.save_checkpoint([job.payload[:50]])
    return job.payload.strip()


@app.task("pool", processes=True)
def in_pool(job):
    card, attempt = job.step_blocking("charge", lambda: [job.payload, job.attempt])
    if job.attempt == attempt:
        raise Retry(after_s=0)
    echo.create_blocking(card)
    return card


@app.function("functions")
def call(card: str) -> str:
    return card


@app.task("after")
def after(job):
    return job.upstream_blocking("echo", str)


def read_children(job):
    (result,) = {child.result for child in job.iterate_children_blocking()}
    return result


gather = app.task("gather")(read_children)


def resume_step(job):
    return [job.payload, job.step_blocking("charge", lambda: "charged again"), job.step_blocking("mail", lambda: job.payload)]


def fan_out_through_client(job):
    with Client(job.payload["url"], retries=0) as client, client.jobs.fan_out("parents") as parent:
        for _ in range(3):
            parent.add_many([NewJob("children")] * job.payload["batch"])
