from django.db import transaction
from django.test import TestCase

from shop.models import Order
from shop.tasks import count_orders, ship
from shop.views import place_order
from wheelsched.testing import SyncTestNode


class OrderTests(TestCase):
    def setUp(self):
        self.node = self.enterContext(SyncTestNode(start="2027-03-01T12:00:00Z"))

    def test_an_order_is_shipped_and_reviewed(self):
        pk = self.client.post("/orders", {"email": "ada@example.com"}).json()["order"]
        self.node.assert_created(ship.new(pk))
        self.node.work_off()
        order = Order.objects.get(pk=pk)
        self.assertEqual((order.shipped, order.invoice), (True, f"Invoice {pk} for ada@example.com"))

        self.node.advance(s=3 * 86_400)
        self.assertEqual([end.result for end in self.node.work_off()], ["asked ada@example.com"])

    def test_an_order_that_is_rolled_back_makes_no_job(self):
        with transaction.atomic():
            place_order("ada@example.com")
            transaction.set_rollback(True)
        self.node.assert_created(ship, count=0)

    def test_the_report_runs_each_morning(self):
        Order.objects.create(email="ada@example.com")
        self.node.work_off(schedules=True)
        self.node.advance(s=86_400)
        self.assertEqual([end.result for end in self.node.work_off()], [1])

    def test_a_django_task_returns_its_result(self):
        Order.objects.create(email="ada@example.com")
        result = count_orders.enqueue("ada@example.com")
        self.node.work_off()
        result.refresh()
        self.assertEqual(result.return_value, 1)
