from datetime import timedelta

from django.db import transaction
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from shop.models import Order
from shop.tasks import ask_for_review, render_invoice, ship


@transaction.atomic
def place_order(email: str) -> Order:
    order = Order.objects.create(email=email)
    ship.delay_on_commit(order.pk)
    render_invoice.delay_on_commit(order.pk)
    ask_for_review.options(delay_s=timedelta(days=3)).delay_on_commit(order.pk)
    return order


@require_POST
def orders(request):
    return JsonResponse({"order": place_order(request.POST["email"]).pk})


urlpatterns = [path("orders", orders)]
