from contextlib import asynccontextmanager
from datetime import timedelta

from fastapi import FastAPI

from shop import tasks
from shop.db import Base, Order, Session, engine, outbox
from wheelsched.client import AsyncClient


@asynccontextmanager
async def lifespan(api: FastAPI):
    Base.metadata.create_all(engine)
    async with AsyncClient(timeout_s=5) as client:
        with tasks.app.using(client):
            yield


api = FastAPI(lifespan=lifespan)


@api.post("/orders")
def place_order(email: str) -> int:
    with Session.begin() as session:
        session.add(order := Order(email=email))
        session.flush()
        outbox.add(session, tasks.ship.new(order.id))
        return order.id


@api.post("/orders/{order}/delivered")
async def delivered(order: int) -> str:
    job = await tasks.ask_for_review.options(delay_s=timedelta(days=3), idempotency_key=f"review-{order}").delay_async(order)
    return job.job_id
