"""The worker. It exits with 1 if its consumer fails, so that a supervisor restarts it."""

from django.core.management.base import BaseCommand

import rsc

from ... import billing


class Command(BaseCommand):
    help = "Adds the orders to their customers' accounts, until SIGTERM or Ctrl-C."

    def handle(self, *arguments: str, **options: object) -> None:
        consumer = rsc.Consumer(
            billing.ORDER_EVENTS, billing.GROUP, handler_timeout=15, handoff_wait=1
        )
        consumer.run(billing.handle_order)
