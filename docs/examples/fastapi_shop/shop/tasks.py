from pydantic import BaseModel

from shop.db import Order, Session
from wheelsched.worker import App, Job

app = App()


class OrderRef(BaseModel):
    order: int


@app.around
def transaction(job: Job):
    with Session.begin() as job.state.db:  # commits unless the handler raises
        yield


@app.task("shipping", timeout_s=30)
def ship(job: Job[OrderRef]) -> None:
    job.state.db.get_one(Order, job.payload.order).status = "shipped"


@app.task("reviews")
def ask_for_review(job: Job[OrderRef]) -> str:
    return f"asked {job.state.db.get_one(Order, job.payload.order).email}"
