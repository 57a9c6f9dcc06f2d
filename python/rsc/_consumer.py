"""The synchronous consumer, which runs handlers and callbacks in threads."""

import contextlib
import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Self

from . import _base_consumer as base
from . import _bridge, _django, _native, _tracing
from . import _checks as check
from ._base_consumer import BaseConsumer, CallPlan, ConsumerHealth, StopReport
from ._checks import Duration
from ._message import Delivery, Message, caller, received
from ._results import check_result
from ._signals import stop_on_signals
from ._tracing import GroupName
from .errors import ClosedError, ForkError


@dataclass(slots=True)
class _Worker:
    thread: threading.Thread | None = None
    # The batch of the running or last handler.
    batch: _native.Batch | None = None
    has_replacement_failed: bool = False


class Consumer(BaseConsumer[None]):
    """A consumer in a group. All methods are thread-safe.

    Pass a handler to `run` or `run_batches`, or pull messages with `receive` or a `for` loop.
    """

    _is_async = False

    def start(self) -> None:
        """Waits until the consumer has found its group in Redis, and has joined it.

        `with`, `run` and `receive` do this too. After it, the consumer waits through outages.

        Raises:
            ConfigError: The settings cannot work.
            StartError: The consumer is not ready after 10 s, or Redis rejects its settings.
            RejectedError: The coordinator permanently rejected the consumer.
        """
        _bridge.result(self._open().started())

    def run(self, handler: Callable[[Message], None], *, handle_signals: bool = True) -> StopReport:
        """Calls `handler` for each message, in `concurrency` threads, until the consumer stops.

        Returning acknowledges the message, and raising has it retried. A handler is never
        interrupted. If `message.is_current` becomes false, it should raise an exception.

        A message also fails if the handler returns work instead of doing it: a coroutine, a future
        or a lazy iterator, or a collection with one.

        A handler that exceeds `handler_timeout` is overdue: it blocks its key until it returns, and
        a new thread takes its place.

        A handler that outlasts `drain_timeout` is still running when this returns. Its shard moves
        when it returns or the process exits. With `handoff_wait`, only its key waits for that.

        As in a `ThreadPoolExecutor`, the threads inherit no context variables from the caller, and
        each keeps its own between calls.

        An error that ends this call is also logged.

        Args:
            handle_signals: Whether to apply `stop_on_signals`.

        Raises:
            ConfigError: The consumer is already running another handler.
            StartError: See `start`.
            RejectedError: The coordinator permanently rejected the consumer.
            Error: A background task of the consumer has failed.
        """
        with base.logging_failure(self._group_name):
            return self._run(handler, self._plan_calls(None, per_key=False), handle_signals)

    def run_batches(
        self,
        handler: Callable[[list[Message]], None],
        max_messages: int = base.DEFAULT_MAX_MESSAGES,
        *,
        per_key: bool = False,
        handle_signals: bool = True,
    ) -> StopReport:
        """Like `run`, but passes up to `max_messages` available messages to each call.

        One batch runs at a time, unless `concurrency` or `per_key` is set.

        Messages with the same key are in order. If a batch fails, it is halved until the faulty
        messages are alone, and only those are retried after a delay or dead-lettered.

        Args:
            per_key: Whether each call gets the waiting messages of only one key, as far as
                `max_messages` and the memory limits allow. It never waits for new ones.
                `concurrency` is then 16 by default.

        Raises:
            ConfigError: `per_key` is combined with `order="shard"`.
        """
        with base.logging_failure(self._group_name):
            plan = self._plan_calls(check.count("max_messages", max_messages), per_key)
            return self._run(handler, plan, handle_signals)

    def receive(
        self, max_messages: int = 1, *, timeout: Duration | None = None, in_order: bool = False
    ) -> list[Delivery]:
        """Waits for messages and returns up to `max_messages`, or none after `timeout`.

        Unsettled deliveries have different keys, so they can be processed in parallel. With
        `in_order`, the list can repeat a key and must be processed in order.

        `timeout` counts from the end of the consumer's start. An empty list does not prove that the
        stream is empty: its messages may belong to other consumers, or wait for a retry.

        Raises:
            StartError: See `start`.
            ClosedError: The consumer is stopping.
            RejectedError: The coordinator permanently rejected the consumer.
        """
        limits = (
            check.count("max_messages", max_messages),
            check.instance("in_order", in_order, bool),
        )
        seconds = self._receive_timeout(timeout)
        self.start()
        deadline = _bridge.now() + seconds
        while True:
            batches = _bridge.result(self._open().receive(*limits, deadline - _bridge.now()))
            if batches or _bridge.now() >= deadline:
                return self._deliver(batches, caller())

    def health(self) -> ConsumerHealth:
        """Returns a health report. Queries Redis for each shard's lag."""
        return self._health(_bridge.result(self._native.health()) if self._native else None)

    def close(self) -> None:
        """Finishes the running handlers, releases all shards and leaves the group.

        Waits up to `drain_timeout` plus about ten seconds. Unsettled deliveries of the calling
        thread are released, and others are waited for. In a handler or callback, it does not wait.
        """
        if native := self._begin_close():
            _bridge.wait(native.stopped())
        _bridge.flush_telemetry()

    def __enter__(self) -> Self:
        with self._entering():
            self.start()
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        with contextlib.suppress(ForkError):
            self._on_block_left(error)
            self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Delivery:
        try:
            return self.receive()[0]
        except ClosedError:
            raise StopIteration from None

    def _on_start(self, native: _native.Consumer) -> None:
        if self._callbacks:
            _bridge.spawn(
                "rsc-callbacks", _serve_callbacks, native, self._group_name, self._callbacks
            )

    def _run(self, handler: Callable[[Any], None], plan: CallPlan, signals: bool) -> StopReport:
        check.instance("handle_signals", signals, bool)

        def work(worker: _Worker) -> None:
            try:
                self._work(worker, native, handler, plan)
            except BaseException as error:
                self._on_worker_ended(native, error)

        def start_worker(index: int) -> _Worker:
            worker = _Worker()
            name = f"rsc-handler-{index}"
            worker.thread = _bridge.spawn(name, work, worker)
            return worker

        def replace_worker(index: int, batch: _native.Batch) -> None:
            try:
                workers[index] = start_worker(index)
            except RuntimeError as error:
                # The process has no thread left. The next check tries again.
                if not workers[index].has_replacement_failed:
                    workers[index].has_replacement_failed = True
                    message = "failed to start a thread in place of an overdue handler; retrying"
                    base.log(logging.ERROR, message, self._group_name, error)
            else:
                self._note_replaced(batch)

        with self._running(handler), stop_on_signals(*[self] if signals else []):
            native = self._open()
            try:
                # The threads of many consumers would take CPU time from their starts.
                _bridge.wait(native.started())
                workers = [start_worker(index) for index in range(plan.concurrency)]
                stopped = native.stopped()
                while _bridge.result(native.replaced_calls_exceed(self._replaced_count)):
                    for index, worker in enumerate(workers):
                        if (batch := worker.batch) and batch.is_replaced():
                            replace_worker(index, batch)
                    _bridge.wait(stopped, base.CHECK_INTERVAL)
                _bridge.wait(stopped)
            except BaseException:
                self.close()
                raise
            deadline = _bridge.now() + base.WORKER_GRACE
            for worker in workers:
                if worker.thread:
                    worker.thread.join(max(0, deadline - _bridge.now()))
        _bridge.flush_telemetry()
        return self._report(stopped.result())

    def _work(
        self,
        worker: _Worker,
        native: _native.Consumer,
        handler: Callable[[Any], object],
        plan: CallPlan,
    ) -> None:
        """Raises when the consumer stops, and returns once the worker has been replaced."""
        base.current.set(native)
        limit = plan.batch_limit
        with _django.closing_connections():
            while True:
                operation = native.receive_for_handler(limit or 1, plan.concurrency, plan.per_key)
                for batch in _bridge.result(operation):
                    raw = batch.messages()
                    worker.batch = batch
                    # A thread cannot be asked to stop.
                    batch.confirm_cancellation()
                    try:
                        argument = list(map(received, raw)) if limit else received(raw[0])
                        span = _tracing.process_span(self._group_name, argument)
                        # Entering even an empty context costs a tenth of a quick handler's time.
                        if span is _tracing.NO_SPAN:
                            _call(handler, argument)
                        else:
                            with span:
                                _call(handler, argument)
                    except BaseException as error:
                        self._on_error(batch, error)
                    else:
                        batch.ack()
                    if batch.is_replaced():
                        return


def _call(function: Callable[[Any], object], argument: object) -> None:
    _django.close_connections()
    try:
        result = function(argument)
    finally:
        _django.close_connections()
    if result is not None:
        check_result(result, is_async=False)


def _serve_callbacks(native: _native.Consumer, name: GroupName, callbacks: base.Callbacks) -> None:
    """Does not refer to the `Consumer`, which can therefore be garbage collected."""
    while _bridge.result(native.calls_available()):
        for call in native.take_calls():
            callback = callbacks[call.name]
            try:
                _bridge.spawn(f"rsc-{call.name}", _invoke, native, name, call, callback)
            except RuntimeError:
                # No thread can be started while the interpreter exits.
                _invoke(native, name, call, callback)


def _invoke(
    native: _native.Consumer, name: GroupName, call: _native.Call, callback: Callable[[Any], object]
) -> None:
    base.current.set(native)
    try:
        if not call.is_cancelled():
            with _django.closing_connections():
                _call(callback, base.shard_of(call))
    except BaseException as error:
        base.fail_call(call, name, error)
    else:
        call.finish()
