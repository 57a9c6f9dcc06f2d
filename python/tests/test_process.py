"""Signals, fork and the interpreter's exit, in real processes."""

import signal
import sys
import time
from collections.abc import Callable

import pytest
from servers import Servers, wait_until
from support import SHORT_LEASE, Program, Stream

# Each handles a message until the file `resume` exists.
PROGRAMS = {
    "sync": """
        def handle(message):
            print("started")
            while not os.path.exists("resume"):
                time.sleep(0.01)

        options = dict(concurrency=1, member_id="m", on_revoked=print)
        with rsc.Consumer(*ARGS, **URLS, **options) as consumer:
            print(consumer.run(handle))
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    """,
    "async": """
        async def handle(message):
            print("started")
            while not os.path.exists("resume"):
                await asyncio.sleep(0.01)

        async def main():
            options = dict(concurrency=1, member_id="m", on_revoked=print)
            consumer = rsc.AsyncConsumer(*ARGS, **URLS, **options)
            async with consumer:
                print(await consumer.run(handle))

        asyncio.run(main())
    """,
    "pull": """
        consumer = rsc.Consumer(*ARGS, **URLS, member_id="m", on_revoked=print)
        with consumer, rsc.stop_on_signals(consumer):
            for delivery in consumer:
                with delivery:
                    print("started")
                    while not os.path.exists("resume"):
                        time.sleep(0.01)
    """,
}
PRELUDE = """
        import logging
        logging.basicConfig(level=logging.INFO)
        signal.signal(signal.SIGINT, signal.default_int_handler)
"""
DRAINING = "releasing=[0]"
# Servers written in C call `fork` with the GIL held, and run none of Python's hooks.
FORKS = {"python": "os.fork", "c": "ctypes.PyDLL(None).fork"}


def fork_prelude(kind: str) -> str:
    return f"""
        import ctypes, gc, logging, warnings
        logging.disable()
        warnings.simplefilter("ignore", DeprecationWarning)

        def forked():
            # Python's hook repairs the GIL. Without it, no other thread may be waiting for the GIL.
            time.sleep(0.1)
            if pid := {FORKS[kind]}():
                print("status", os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
            else:
                signal.alarm(20)
            return not pid
    """


@pytest.mark.parametrize("api", PROGRAMS)
def test_second_ctrl_c_does_not_wait_for_the_handler(
    servers: Servers, stream: Stream, api: str
) -> None:
    stream.publish("a")
    program = Program.start(servers, stream, PRELUDE + PROGRAMS[api])
    program.wait_for("started")
    program.process.send_signal(signal.SIGINT)
    program.wait_for(DRAINING)
    program.process.send_signal(signal.SIGINT)
    assert "KeyboardInterrupt" in program.finish(-signal.SIGINT)
    assert stream.pending() == 1 and stream.has_left("m")


@pytest.mark.parametrize("api", ["sync", "async"])
def test_ctrl_c_ends_the_wait_of_a_start(servers: Servers, stream: Stream, api: str) -> None:
    source = PROGRAMS[api].replace("*ARGS", "STREAM, 'misspelt'")
    program = Program.start(servers, stream, PRELUDE + source)
    program.wait_for("group misspelt does not exist")
    program.process.send_signal(signal.SIGINT)
    assert "StartError" not in program.finish(-signal.SIGINT)


def test_second_ctrl_c_while_the_event_loop_resumes_a_handler(
    servers: Servers, stream: Stream
) -> None:
    stream.publish("a")
    source = """
        async def handle(message):
            task = asyncio.current_task()

            def interrupt_before_next_step(frame, event, argument):
                if frame.f_code is not asyncio.Handle._run.__code__ or event != "call":
                    return
                if getattr(frame.f_locals["self"]._callback, "__self__", None) is task:
                    sys.setprofile(None)
                    signal.getsignal(signal.SIGINT)(signal.SIGINT, frame)

            signal.raise_signal(signal.SIGINT)
            sys.setprofile(interrupt_before_next_step)
            while True:
                await asyncio.sleep(0.01)

        asyncio.run(rsc.AsyncConsumer(*ARGS, **URLS, member_id="m").run(handle))
    """
    program = Program.start(servers, stream, PRELUDE + source)
    assert "KeyboardInterrupt" in program.finish(-signal.SIGINT)
    assert stream.pending() == 1 and stream.has_left("m")


# Each runs `job` for one message, which outlasts the drain. The program lives on until the file
# `exit` exists.
STUCK_PRELUDE = """
        import atexit
        OPTIONS = dict(URLS, member_id="m", drain_timeout=0.1, on_lost=lambda _: print("on_lost"))

        def job(message):
            print("started")
            while not os.path.exists("resume"):
                open("running", "w").close()
                time.sleep(0.001)

        def live_on():
            print("living on")
            while not os.path.exists("exit"):
                time.sleep(0.01)
"""
STUCK_PROGRAMS = {
    "handler": """
        with rsc.Consumer(*ARGS, **OPTIONS) as consumer:
            assert consumer.run(job).abandoned == [0]
        live_on()
    """,
    "pull": """
        with rsc.Consumer(*ARGS, **OPTIONS) as consumer, rsc.stop_on_signals(consumer):
            threading.Thread(target=lambda: job(consumer.receive()), daemon=True).start()
            signal.pause()
        atexit.register(live_on)
    """,
}


@pytest.mark.parametrize(
    ("api", "end"), [("handler", "exit"), ("pull", "exit"), ("handler", "resume")]
)
def test_shard_moves_as_soon_as_a_thread_that_outlasts_the_drain_has_ended(
    servers: Servers, new_stream: Callable[..., Stream], api: str, end: str
) -> None:
    stream = new_stream(lease=2 * SHORT_LEASE)
    stream.publish("a")
    program = Program.start(servers, stream, STUCK_PRELUDE + STUCK_PROGRAMS[api])
    program.wait_for("started")
    program.process.terminate()
    program.wait_for("living on")
    assert program.output().count("on_lost") == 1

    with stream.consumer() as successor:
        assert successor.receive(timeout=3 * SHORT_LEASE) == []
        (servers.directory / end).touch()
        [delivery] = successor.receive(timeout=45)
        received_at = time.time()
        assert delivery.delivery_count == 2
        assert stream.member_rows()["m"]["termination"] != "LEASE_EXPIRED"
    (servers.directory / "exit").touch()
    assert program.finish().count("on_lost") == 1
    assert (servers.directory / "running").stat().st_mtime < received_at


def test_exit_frees_the_retained_key_of_a_thread_that_outlasts_the_drain(
    servers: Servers, new_stream: Callable[..., Stream]
) -> None:
    stream = new_stream(lease=SHORT_LEASE)
    stream.publish("a")
    prelude = STUCK_PRELUDE.replace("drain_timeout=0.1", "drain_timeout=1, handoff_wait=0")
    program = Program.start(servers, stream, prelude + STUCK_PROGRAMS["handler"])
    program.wait_for("started")
    program.process.terminate()
    program.wait_for("living on")

    with stream.consumer() as successor:
        wait_until(lambda: successor.owned_shards)
        assert successor.receive(timeout=2 * SHORT_LEASE) == []
        (servers.directory / "exit").touch()
        program.finish()
        assert successor.receive(timeout=45)[0].delivery_count == 2


@pytest.mark.parametrize("api", ["sync", "async"])
def test_default_ctrl_c_drains_and_leaves(servers: Servers, stream: Stream, api: str) -> None:
    stream.publish("a")
    source = PROGRAMS[api].replace("(handle)", "(handle, handle_signals=False)")
    program = Program.start(servers, stream, PRELUDE + source)
    program.wait_for("started")
    program.process.send_signal(signal.SIGINT)
    program.wait_for(DRAINING)
    (servers.directory / "resume").touch()
    program.finish(-signal.SIGINT)
    assert stream.is_consumed() and stream.has_left("m")


@pytest.mark.parametrize("api", ["sync", "async"])
def test_signal_drains_the_consumers_of_two_streams(
    servers: Servers, new_stream: Callable[..., Stream], api: str
) -> None:
    streams = [new_stream(), new_stream()]
    for stream in streams:
        stream.publish("a")
    source = f"""
        def handle(message):
            os.write(1, ("started " + message.stream_key).encode())
            while not os.path.exists("resume"):
                time.sleep(0.01)

        names = {[stream.name for stream in streams]}
        if {api == "sync"}:
            consumers = [rsc.Consumer(name, "g", **URLS, member_id="m") for name in names]
            rsc.run_all(dict.fromkeys(consumers, handle))
        else:
            consumers = [rsc.AsyncConsumer(name, "g", **URLS, member_id="m") for name in names]
            handlers = dict.fromkeys(consumers, lambda message: asyncio.to_thread(handle, message))
            asyncio.run(rsc.async_run_all(handlers))
    """
    program = Program.start(servers, streams[0], PRELUDE + source)
    for stream in streams:
        program.wait_for(f"started {stream.name}")
    program.process.terminate()
    wait_until(lambda: program.output().count(DRAINING) >= 2)
    (servers.directory / "resume").touch()
    assert "Traceback" not in program.finish()
    assert all(stream.is_consumed() and stream.has_left("m") for stream in streams)


def test_signal_stops_all_consumers_and_reaches_the_application(
    servers: Servers, stream: Stream
) -> None:
    source = """
        import logging
        logging.disable()

        async def main():
            signal.signal(signal.SIGTERM, lambda *_: print("application"))
            asyncio.get_running_loop().call_later(0.2, signal.raise_signal, signal.SIGTERM)
            await asyncio.gather(*(rsc.AsyncConsumer(*ARGS, **URLS).run(print) for _ in range(2)))

        asyncio.run(main())
    """
    assert Program.start(servers, stream, source).finish() == "application\n"


def test_signal_that_interrupts_the_stop_does_not_overtake_the_first(
    servers: Servers, stream: Stream
) -> None:
    source = """
        class Consumer(rsc.Consumer):
            def stop(self):
                Consumer.stop = rsc.Consumer.stop
                signal.raise_signal(signal.SIGTERM)

        for number in signal.SIGINT, signal.SIGTERM:
            signal.signal(number, lambda number, _: print(signal.Signals(number).name))
        with rsc.stop_on_signals(Consumer(*ARGS, **URLS)):
            signal.raise_signal(signal.SIGINT)
    """
    assert Program.start(servers, stream, source).finish() == "SIGINT\nSIGTERM\n"


def test_second_signal_goes_only_to_a_server_that_handles_it(
    servers: Servers, stream: Stream
) -> None:
    stream.publish("a")
    source = """
        import contextlib, fastapi, uvicorn

        async def handle(message):
            print("started")
            while not os.path.exists("resume"):
                await asyncio.sleep(0.01)

        @contextlib.asynccontextmanager
        async def lifespan(app):
            task = asyncio.create_task(rsc.AsyncConsumer(*ARGS, **URLS).run(handle))
            yield
            print("shutting down")
            print(await task)

        class Server(uvicorn.Server):
            def handle_exit(self, number, frame):
                super().handle_exit(number, frame)
                os.write(1, b"server was signalled")

        Server(uvicorn.Config(fastapi.FastAPI(lifespan=lifespan), port=0)).run()
    """
    program = Program.start(servers, stream, source)
    program.wait_for("started")
    program.process.terminate()
    program.wait_for("shutting down")
    program.process.terminate()
    wait_until(lambda: program.output().count("signalled") == 2 or program.process.poll())
    (servers.directory / "resume").touch()
    assert "drained=[0]" in program.finish(-signal.SIGTERM)
    assert stream.is_consumed()


@pytest.mark.parametrize("fork", FORKS)
def test_producer_restarts_after_fork(servers: Servers, stream: Stream, fork: str) -> None:
    source = """
        producer, probed, closed = (rsc.Producer(STREAM, **URLS) for _ in range(3))
        async_producer = rsc.AsyncProducer(STREAM, **URLS)

        def publish():
            producer.publish("a", 1)
            asyncio.run(async_producer.publish("a", 1))

        publish()
        probed.start()
        closed.start()
        for _ in range(2):
            if forked():
                publish()
                while not probed.health().is_ready:
                    time.sleep(0.01)
                closed.close()
                sys.exit()
        publish()
    """
    lines = Program.start(servers, stream, fork_prelude(fork) + source).finish().splitlines()
    assert lines == ["status 0"] * 2
    assert stream.redis.xlen(f"{stream.name}:0") == 8
    assert len(stream.redis.keys(f"{stream.name}:receipt:*")) == 6


@pytest.mark.parametrize("fork", FORKS)
def test_inherited_objects_raise_after_fork(servers: Servers, stream: Stream, fork: str) -> None:
    stream.publish("a")
    source = """
        unused = rsc.Producer(STREAM, **URLS)

        def use_new_clients():
            # Unlike a blocking call, this one never returns if its wakeup is lost.
            asyncio.run(rsc.AsyncProducer(STREAM, **URLS).publish("b", 1))
            with unused as producer, rsc.Consumer(*ARGS, **URLS) as consumer:
                producer.publish("b", 1)
                print("member", consumer.member_id)
            sys.exit()

        if forked():
            use_new_clients()
        with rsc.Producer(STREAM, **URLS) as producer, rsc.Consumer(*ARGS, **URLS) as consumer:
            [delivery] = consumer.receive()
            for _ in range(2):
                if forked():
                    for use in (
                        consumer.receive, lambda: consumer.run(print), consumer.close,
                        lambda: delivery.is_current, delivery.ack,
                    ):
                        try:
                            use()
                        except rsc.ForkError as error:
                            print(error)
                    assert delivery.fields == {"data": b"0"}
                    del delivery, consumer, producer
                    gc.collect()
                    use_new_clients()
            delivery.ack()
            producer.publish("a", 1)
    """
    lines = Program.start(servers, stream, fork_prelude(fork) + source).finish().splitlines()
    assert lines.count("status 0") == 3
    assert sum("cannot be used after fork" in line for line in lines) == 10
    assert len({line for line in lines if line.startswith("member ")}) == 3 and len(lines) == 16
    # Redis would drop a message whose producer ID and sequence number it has seen.
    assert stream.redis.xlen(f"{stream.name}:0") == 8


def test_child_of_a_c_fork_does_not_handle_signals_for_the_parent(
    servers: Servers, stream: Stream
) -> None:
    source = """
        with rsc.Consumer(*ARGS, **URLS) as consumer, rsc.stop_on_signals(consumer):
            if forked():
                signal.raise_signal(signal.SIGTERM)
                sys.exit("ignored")
            if forked():
                with rsc.Consumer(*ARGS, **URLS) as own, rsc.stop_on_signals(own):
                    signal.raise_signal(signal.SIGTERM)
                    sys.exit(next(own, None))
    """
    output = Program.start(servers, stream, fork_prelude("c") + source).finish()
    assert output == "status -15\nstatus 0\n"


EXITS = {
    "handler": "consumer.run(lambda _: sys.exit(1))",
    "batch": "consumer.run_batches(lambda _: sys.exit(1))",
    "async": "asyncio.run(rsc.AsyncConsumer(*ARGS, **URLS).run(lambda _: sys.exit(1)))",
    "delivery": "with consumer, next(consumer): sys.exit(1)",
    "cancelled": "with consumer, next(consumer): raise asyncio.CancelledError",
    "unsettled": "with consumer: delivery = next(consumer); raise ValueError",
}


@pytest.mark.parametrize("place", EXITS)
def test_exit_during_a_message_counts_as_a_crash(
    servers: Servers, stream: Stream, place: str
) -> None:
    stream.publish("a")
    source = f"consumer = rsc.Consumer(*ARGS, **URLS)\n{EXITS[place]}"
    Program.start(servers, stream, source).finish(1)
    assert stream.stored_attempts() == ["waiting-1-1"]


@pytest.mark.parametrize("handler", ["lambda *_: sys.exit(1)", "functools.partial(reset, 1)"])
def test_exit_from_a_signal_handler_is_no_crash(
    servers: Servers, stream: Stream, handler: str
) -> None:
    stream.publish("a")
    source = f"""
        import functools

        def reset(code, number, frame):
            signal.signal(number, signal.SIG_IGN)
            sys.exit(code)

        signal.signal(signal.SIGTERM, {handler})
        with rsc.Consumer(*ARGS, **URLS) as consumer, next(consumer):
            signal.raise_signal(signal.SIGTERM)
    """
    Program.start(servers, stream, source).finish(1)
    assert stream.stored_attempts() == ["waiting-1"]


@pytest.mark.skipif(sys.platform != "linux", reason="wills need Linux")
def test_will_outlives_one_forked_child_and_waits_for_another(
    servers: Servers, stream: Stream
) -> None:
    stream.publish("a")
    source = """
        def await_file(name):
            for _ in range(3000):
                if not os.path.exists(name):
                    time.sleep(0.01)

        def handle(message):
            await_file("fork")
            if not (pid := os.fork()):
                os._exit(0)
            os.waitpid(pid, 0)
            if not os.fork():
                await_file("resume")
                os._exit(0)
            print("forked")
            time.sleep(60)

        rsc.Consumer(*ARGS, **URLS, member_id="m").run(handle)
    """

    def has_will(member_id: str) -> bool:
        return bool(stream.member_rows().get(member_id, {}).get("hasWill"))

    program = Program.start(servers, stream, source)
    wait_until(lambda: has_will("m"))
    (servers.directory / "fork").touch()
    program.wait_for("forked")
    program.process.kill()
    program.process.wait()
    with stream.consumer(member_id="next"):
        wait_until(lambda: has_will("next"))
        assert stream.members()["m"] == "ACTIVE"
        (servers.directory / "resume").touch()
        wait_until(lambda: stream.members()["m"] == "EXPIRED")
    assert stream.member_rows()["m"]["termination"] == "PROCESS_ENDED"


def test_process_pool_gets_a_detached_copy_of_a_message(servers: Servers, stream: Stream) -> None:
    stream.publish("ab")
    source = """
        from concurrent.futures import ProcessPoolExecutor
        from operator import attrgetter

        content = attrgetter(
            "id", "entry_id", "published_at", "key", "data", "fields", "shard", "stream_key",
            "member_id", "delivery_count", "last_error", "traceparent", "fencing_token",
        )

        def check(message):
            assert pool.submit(content, message).result() == content(message)
            assert pool.submit(type, message).result() is rsc.Message
            for name in "is_current", "lease_remaining":
                error = pool.submit(attrgetter(name), message).exception()
                assert isinstance(error, rsc.ForkError) and name in str(error)
            print("copied", type(message).__name__)

        with ProcessPoolExecutor(1) as pool, rsc.Consumer(*ARGS, **URLS) as consumer:
            with consumer.receive(1)[0] as delivery:
                check(delivery)
            consumer.run(lambda message: (consumer.stop(), check(message)))
    """
    output = Program.start(servers, stream, source).finish()
    assert output.splitlines() == ["copied Delivery", "copied Message"]
    assert stream.is_consumed()


def test_forked_child_of_a_handler_can_be_terminated(servers: Servers, stream: Stream) -> None:
    stream.publish("a")
    source = """
        def handle(message):
            consumer.stop()
            if not (pid := os.fork()):
                signal.raise_signal(signal.SIGTERM)
                os._exit(0)
            print("status", os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))

        consumer = rsc.Consumer(*ARGS, **URLS)
        consumer.run(handle)
    """
    assert "status -15" in Program.start(servers, stream, source).finish()


@pytest.mark.parametrize("closes_in_destructor", [False, True])
def test_exit_without_close_sends_acknowledgements_and_leaves(
    servers: Servers, stream: Stream, closes_in_destructor: bool
) -> None:
    source = f"""
        import logging
        logging.disable()
        producer = rsc.Producer(STREAM, **URLS)
        consumer = rsc.Consumer(*ARGS, **URLS, member_id="m")
        producer.publish("a", 0)
        consumer.receive()[0].ack()

        class Owner:
            def __del__(self):
                producer.close()
                consumer.close()

        owner = Owner() if {closes_in_destructor} else None
    """
    assert Program.start(servers, stream, source).finish() == ""
    assert stream.is_consumed() and stream.has_left("m")


def test_exit_without_close_survives_busy_daemon_threads(servers: Servers, stream: Stream) -> None:
    stream.publish(list(map(str, range(50))))
    source = """
        import contextlib, logging
        logging.basicConfig(level=logging.DEBUG)
        producer = rsc.Producer(STREAM, **URLS)
        consumer = rsc.Consumer(*ARGS, **URLS, concurrency=2, on_revoked=lambda _: time.sleep(100))
        other = rsc.AsyncConsumer(*ARGS, **URLS, on_assigned=lambda _: None)
        [held] = consumer.receive()
        asyncio.run(other.start())

        def repeat(function):
            while True:
                with contextlib.suppress(rsc.Error):
                    function()

        for function in (
            lambda: producer.publish("a", 0),
            lambda: consumer.run(lambda _: time.sleep(100)),
            consumer.receive,
            consumer.health,
            lambda: held.is_current and held._raw.fields(),
        ):
            threading.Thread(target=repeat, args=[function], daemon=True).start()
        time.sleep(0.3)
        sys.exit(7)
    """
    assert "Fatal" not in Program.start(servers, stream, source).finish(7)


def test_stuck_log_handler_delays_nothing_and_records_are_bounded(
    servers: Servers, stream: Stream
) -> None:
    for start in range(0, 11_000, 500):
        stream.publish(list(map(str, range(start, start + 500))))
    source = """
        import logging
        resume = threading.Event()

        class Stuck(logging.Handler):
            def emit(self, record):
                resume.wait()
                if record.getMessage().startswith("dropped"):
                    print(record.getMessage())

        logging.getLogger("rsc").addHandler(Stuck())
        with rsc.Consumer(*ARGS, **URLS) as consumer:
            failures = 0
            while failures < 11_000:
                failures += len([delivery.fail("no") for delivery in consumer.receive(100)])
            resume.set()
    """
    assert "log records" in Program.start(servers, stream, source).finish()
