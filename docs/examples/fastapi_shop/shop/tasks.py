from shop.db import Order, Session
from wheelsched.worker import App, Job, current_job

app = App()


@app.around
def transaction(job: Job):
    with Session() as job.state.db:  # a step must call commit itself
        yield
        job.state.db.commit()  # unless the handler has raised


@app.function("shipping", timeout_s=30)
def ship(order: int) -> None:
    current_job().state.db.get_one(Order, order).status = "shipped"


@app.function("reviews")
def ask_for_review(order: int) -> str:
    return f"asked {current_job().state.db.get_one(Order, order).email}"
