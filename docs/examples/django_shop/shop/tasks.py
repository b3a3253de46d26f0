from shop.models import Order
from wheelsched.django import app
from wheelsched.worker import Job

try:
    from django.tasks import task
except ImportError:  # before Django 6
    from django_tasks import task


@app.task("shipping")
def ship(job: Job) -> None:  # runs in a thread
    Order.objects.filter(pk=job.payload["order"]).update(shipped=True)


@app.task("invoices", processes=True, timeout_s=60)
def render_invoice(job: Job) -> None:  # runs in a process, which a timeout can kill
    order = Order.objects.get(pk=job.payload["order"])
    order.invoice = f"Invoice {order.pk} for {order.email}"
    order.save(update_fields=["invoice"])


@app.task("reviews")
async def ask_for_review(job: Job) -> str:  # runs on the event loop
    order = await Order.objects.aget(pk=job.payload["order"])
    return f"asked {order.email}"


@app.task("reports", cron="0 6 * * *", time_zone="Europe/Berlin")
def count_unshipped(job: Job) -> int:
    return Order.objects.filter(shipped=False).count()


@task
def count_orders(email: str) -> int:
    return Order.objects.filter(email=email).count()
