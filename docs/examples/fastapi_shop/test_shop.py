from fastapi.testclient import TestClient
from shop.db import Order, Session
from shop.tasks import app, ship
from shop.web import api


def test_an_order_is_shipped_and_reviewed(wheelsched_sync):
    with TestClient(api) as web:
        order = web.post("/orders?email=ada@example.com").json()
        web.post(f"/orders/{order}/delivered")

    wheelsched_sync.assert_created(ship.new(order))
    assert [end.status for end in wheelsched_sync.work_off(app)] == ["SUCCEEDED"]
    with Session() as session:
        assert session.get_one(Order, order).status == "shipped"

    wheelsched_sync.advance(s=3 * 86_400)
    assert [end.result for end in wheelsched_sync.work_off(app)] == ["asked ada@example.com"]
