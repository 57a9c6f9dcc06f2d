"""Contains handlers that have outlived `handler_timeout` or their shard, and cannot be stopped.

Python cannot end a thread, and a task can ignore its cancellation. Such a handler keeps its key
blocked, and a new worker takes its place so that the other keys go on.
"""

from . import _native

# The limit of overdue handlers, unless `concurrency` is higher.
MIN_LIMIT = 10


class OverdueHandlers:
    """The overdue handlers of one consumer. While there are too many, it stays out of its group."""

    def __init__(self, concurrency: int) -> None:
        self._limit = max(concurrency, MIN_LIMIT)
        self._batches: list[_native.Batch] = []

    def add_if_overdue(self, batch: _native.Batch | None) -> bool:
        """Returns whether the batch's handler has just become overdue.

        If so, the caller starts a new worker. The old one ends when its handler returns.
        """
        if batch is None or not batch.mark_overdue():
            return False
        self._batches.append(batch)
        return True

    def update(self, native: _native.Consumer) -> None:
        """Forgets the handlers that have returned, and suspends or resumes the consumer."""
        self._batches = [batch for batch in self._batches if batch.is_running()]
        for batch in self._batches:
            batch.abandon_if_lost()
        if len(self._batches) > self._limit:
            native.suspend(f"more than {self._limit} handlers hang")
        else:
            native.resume()

    def problem(self) -> str | None:
        """Returns a line for the health report, if any handler is overdue."""
        if count := len(self._batches):
            return f"hung handlers: {count}"
        return None
