"""The native module's own allocator, in a process that it shares with others."""

import sys
import textwrap

import pytest
from servers import Servers
from support import Program, Stream

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux uses mimalloc")


def test_child_can_allocate_after_a_fork_beside_busy_threads(
    servers: Servers, stream: Stream
) -> None:
    source = """
        import warnings
        warnings.simplefilter("ignore", DeprecationWarning)
        producer = rsc.Producer(STREAM, **URLS)

        def publish():
            producer.publish_batch((n, "x" * 10 * n) for n in range(20))

        def publish_in_new_threads():
            while not is_done.is_set():
                thread = threading.Thread(target=publish)
                thread.start()
                thread.join()

        publish()
        is_done = threading.Event()
        threading.Thread(target=publish_in_new_threads).start()
        for _ in range(20):
            if not (pid := os.fork()):
                signal.alarm(20)
                publish()
                os._exit(0)
            print("status", os.waitpid(pid, 0)[1])
        is_done.set()
    """
    assert Program.start(servers, stream, source).finish().count("status 0") == 20


@pytest.mark.parametrize("order", ["use_pyarrow, use_rsc", "use_rsc, use_pyarrow"])
def test_late_import_beside_the_mimalloc_of_pyarrow(
    servers: Servers, stream: Stream, order: str
) -> None:
    source = f"""
        from concurrent.futures import ThreadPoolExecutor

        def use_pyarrow():
            import pyarrow
            pyarrow.array(range(100_000), memory_pool=pyarrow.mimalloc_memory_pool())

        def use_rsc():
            import rsc
            with rsc.Producer({stream.name!r}, **{stream.urls!r}) as producer:
                producer.publish("a", 1)

        # Each allocator starts in a thread that ends, and is then used by an older and a newer one.
        for use in [{order}] * 2:
            with ThreadPoolExecutor() as executor:
                executor.submit(use).result()
            use()
    """
    # `Program.start` would import `rsc` first.
    Program(*servers.spawn(sys.executable, "-c", textwrap.dedent(source))).finish()
    assert stream.redis.xlen(f"{stream.name}:0") == 4


def test_memory_returns_to_the_system_after_a_burst(servers: Servers, stream: Stream) -> None:
    source = """
        def used_mib():
            with open("/proc/self/statm") as file:
                _, resident, shared, *_ = map(int, file.read().split())
            return (resident - shared) * os.sysconf("SC_PAGE_SIZE") >> 20

        with rsc.Producer(STREAM, **URLS) as producer, rsc.Consumer(*ARGS, **URLS) as consumer:
            def pass_messages(size):
                payload = bytes(size)
                producer.publish_batch(rsc.Message(n, fields={"x": payload}) for n in range(50))
                deliveries = [next(consumer) for _ in range(50)]
                for delivery in deliveries:
                    delivery.ack()
                return deliveries

            pass_messages(1)
            before = used_mib()
            burst = [pass_messages(50_000) for _ in range(32)]
            assert used_mib() - before > 64
            del burst
            print("freed")
            # mimalloc returns free memory in the course of later allocations.
            while used_mib() - before > 32:
                pass_messages(1_000)
    """
    program = Program.start(servers, stream, source)
    program.wait_for("freed")
    program.finish()
    stream.redis.xtrim(f"{stream.name}:0", 0)
