"""Applies account events to the ledger. Run any number of copies."""

import logging

import ledger

import rsc


def handle(messages: list[rsc.Message]) -> None:
    # The batch is acknowledged after the commit. A crash in between repeats it harmlessly.
    with ledger.transaction() as db:
        for message in messages:
            try:
                event = message.text("account"), message.text("id"), int(message.text("cents"))
            except ValueError as error:
                raise rsc.Permanent("malformed event") from error
            ledger.apply(db, *event, message.fencing_token)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    with rsc.Consumer(
        "accounts",
        "ledger",
        coordinator=ledger.COORDINATOR,
        redis=ledger.REDIS,
        retry_for=3600,
    ) as consumer:
        consumer.run_batches(handle, 100)
