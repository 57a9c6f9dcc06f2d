"""Keeps the customers' accounts up to date. Each event takes effect once."""

from django.db.models import F
from outbox import events

import rsc

from .models import Account

ORDER_EVENTS = "order-events"
GROUP = "billing"


def handle_order(message: rsc.Message) -> None:
    events.handle_once(ORDER_EVENTS, GROUP, message, add_to_account)


def add_to_account(message: rsc.Message) -> None:
    order = message.data
    account, _ = Account.objects.get_or_create(customer_id=order["customer_id"])
    account.owed_cents = F("owed_cents") + order["cents"]
    account.save()
