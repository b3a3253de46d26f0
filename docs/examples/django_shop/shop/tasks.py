from shop.models import Order
from wheelsched.django import app

try:
    from django.tasks import task
except ImportError:  # before Django 6
    from django_tasks import task


@app.function("shipping")
def ship(pk: int) -> None:  # runs in a thread
    Order.objects.filter(pk=pk).update(shipped=True)


@app.function("invoices", processes=True, timeout_s=60)
def render_invoice(pk: int) -> None:  # runs in a process, which a timeout can kill
    order = Order.objects.get(pk=pk)
    order.invoice = f"Invoice {order.pk} for {order.email}"
    order.save(update_fields=["invoice"])


@app.function("reviews")
async def ask_for_review(pk: int) -> str:  # runs on the event loop
    order = await Order.objects.aget(pk=pk)
    return f"asked {order.email}"


@app.function("reports", cron="0 6 * * *", time_zone="Europe/Berlin")
def count_unshipped() -> int:
    return Order.objects.filter(shipped=False).count()


@task
def count_orders(email: str) -> int:
    return Order.objects.filter(email=email).count()
