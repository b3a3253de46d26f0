from shop.db import Order, Session
from wheelsched.worker import App, Job, current_job

app = App()


@app.around
def transaction(job: Job):
    with Session.begin() as job.state.db:  # commits unless the handler raises
        yield


@app.function("shipping", timeout_s=30)
def ship(order: int) -> None:
    current_job().state.db.get_one(Order, order).status = "shipped"


@app.function("reviews")
def ask_for_review(order: int) -> str:
    return f"asked {current_job().state.db.get_one(Order, order).email}"
