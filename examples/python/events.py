"""The events of both streams. The key of each is its order's ID."""

from pydantic import BaseModel

ORDER_EVENTS = "order-events"
PAYMENT_EVENTS = "payment-events"


class OrderChanged(BaseModel):
    """An event in the stream `order-events`. It replaces the order's earlier state."""

    order_id: int
    total_cents: int


class PaymentReceived(BaseModel):
    """An event in the stream `payment-events`. It adds to the order's earlier payments."""

    order_id: int
    cents: int
