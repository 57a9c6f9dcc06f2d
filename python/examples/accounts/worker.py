"""Applies account events to the ledger. Run any number of copies."""

import logging

import ledger

import rsc


def on_assigned(shard: rsc.Shard) -> None:
    # Lock out the previous owner, which may be paused in the middle of a batch.
    with ledger.transaction() as db:
        ledger.fence(db, shard.index, shard.fencing_token)


def handle(messages: list[rsc.Message]) -> None:
    # The batch is acknowledged after the commit. A crash in between repeats it harmlessly.
    with ledger.transaction() as db:
        for message in messages:
            try:
                event = message.text("account"), message.text("id"), int(message.text("cents"))
            except ValueError as error:
                raise rsc.Permanent("malformed event") from error
            ledger.fence(db, message.shard, message.fencing_token)
            ledger.apply(db, *event)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    with rsc.Consumer(
        "accounts",
        "ledger",
        coordinator=ledger.COORDINATOR,
        redis=ledger.REDIS,
        on_assigned=on_assigned,
        max_deliveries=20,
    ) as consumer:
        consumer.run_batches(handle, 100)
