package dev.rsc;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.InetSocketAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.attribute.PosixFilePermissions;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Predicate;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestInfo;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/** What is particular to Java. The conformance suite tests the rest. */
@Timeout(value = 90, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class ClientTest {
    private static final Duration DEADLINE = Duration.ofSeconds(60);
    private static TestDeployment deployment;

    private final BlockingQueue<String> events = new LinkedBlockingQueue<>();
    private final Semaphore gate = new Semaphore(0);
    private String stream;
    private RscProducer producer;

    record Order(int amount) {}

    record Retired(String name) {
        Retired {
            throw new PermanentException("this type is retired", new IOException(name));
        }
    }

    @BeforeAll
    static void startServers() {
        deployment = TestDeployment.start();
    }

    @AfterAll
    static void stopServers() {
        deployment.close();
    }

    @BeforeEach
    void createStream(TestInfo test) {
        stream = test.getTestMethod().orElseThrow().getName();
        deployment.createStream(stream, "g");
        producer = deployment.connect(RscProducer.builder(stream)).build();
    }

    @AfterEach
    void leavesNoChild() throws InterruptedException {
        gate.release();
        producer.close();
        while (child().isPresent()) {
            Thread.sleep(10);
        }
    }

    private static Optional<ProcessHandle> child() {
        Predicate<ProcessHandle> isChild = process -> process.info().commandLine().orElse("").contains("--child");
        return ProcessHandle.current().children().filter(isChild).findAny();
    }

    private RscConsumer.Builder consumer() {
        return deployment.connect(RscConsumer.builder(stream, "g")).retryDelay(Duration.ofMillis(10));
    }

    /** Goes on after its first interrupt, until the gate opens. */
    private void runStubbornly(Message<Order> message) {
        events.add("started " + message.key());
        if (message.key().equals("slow") && message.deliveryCount() == 1) {
            assertThrows(InterruptedException.class, gate::acquire);
            events.add(message.cancellation().orElseThrow().name());
            gate.acquireUninterruptibly();
            events.add("returned");
        }
    }

    @Test
    void interruptAffectsNoOtherCall() throws InterruptedException {
        IntStream.range(0, 50).forEach(amount -> producer.publishAsync("a", new Order(amount)));
        Set<Boolean> interruptsAtStart = ConcurrentHashMap.newKeySet();
        MessageHandler<Order> handler = message -> {
            interruptsAtStart.add(Thread.currentThread().isInterrupted());
            Thread.currentThread().interrupt();
            if (message.key().equals("a")) {
                producer.publish("b", message.payload());
                events.add(message.payload().amount() + " " + Thread.currentThread().isInterrupted());
            }
        };
        try (var consumer = consumer().maxDeliveries(1).start(Order.class, handler)) {
            for (int amount = 0; amount < 50; amount++) {
                assertEquals(amount + " true", events.take());
            }
            deployment.waitUntilConsumed(stream, "g", DEADLINE);
        }
        assertEquals(Set.of(false), interruptsAtStart);
        assertEquals(List.of(), deployment.deadLetters(stream, "g", Order.class, new JsonCodec()));
    }

    @Test
    void handlerThatReturnsAtItsInterruptAcknowledgesNothing() throws InterruptedException {
        IntStream.range(0, 300).forEach(key -> producer.publishAsync(Integer.toString(key), new Order(key)));
        Set<String> finished = ConcurrentHashMap.newKeySet();
        MessageHandler<Order> handler = message -> {
            if (message.deliveryCount() > 1) {
                finished.add(message.key());
                return;
            }
            while (!message.isCancelled()) {
                LockSupport.park();
            }
        };
        try (var consumer =
                consumer().concurrency(300).handlerTimeout(Duration.ofSeconds(2)).start(Order.class, handler)) {
            producer.close();
            deployment.waitUntilConsumed(stream, "g", DEADLINE);
        }
        assertEquals(300, finished.size());
    }

    @Test
    void fieldNameMustBeValidUnicode() {
        var message = OutgoingMessage.of("a", null);
        assertThrows(InvalidMessageException.class, () -> message.withField("x\uD800", "value"));
    }

    @Test
    void futureIsNoPayload() {
        var order = CompletableFuture.completedFuture(new Order(1));
        assertThrows(InvalidMessageException.class, () -> producer.publish("a", order));
    }

    @Test
    void batchWithAPayloadThatCannotBeEncodedPublishesNothing() throws InterruptedException {
        var orders = IntStream.range(0, 5_000).mapToObj(amount -> OutgoingMessage.of("a", new Order(amount)));
        var batch = Stream.concat(orders, Stream.of(OutgoingMessage.of("a", new Object()))).toList();
        assertThrows(InvalidMessageException.class, () -> producer.publishBatch(batch));
        var published = producer.publish("a", new Order(-1));
        try (var _ = consumer().start(Order.class, message -> events.add(message.id()))) {
            assertEquals(published.id(), events.take());
        }
    }

    @Test
    void constructedMessagesHaveIdsOfTheirOwn() {
        var messages = IntStream.range(0, 100).mapToObj(amount -> Message.of("a", new Order(amount))).toList();
        assertEquals(100, messages.stream().map(Message::id).distinct().count());
        assertEquals(messages.get(0).entryId() + "@0", messages.get(0).id());
    }

    @Test
    void waitFailsForAMisspeltStreamAndNamesTheWaitingKeys() {
        assertThrows(RejectedException.class, () -> deployment.waitUntilConsumed("misspelt", "g", DEADLINE));
        producer.publish("a", new Order(1));
        var error = assertThrows(AssertionError.class, () -> deployment.waitUntilConsumed(stream, "g", Duration.ZERO));
        assertTrue(error.getMessage().contains("key \"a\": 1 message"), error.getMessage());
    }

    @Test
    void invalidPayloadIsAFailureThatDoesNotQuoteIt() throws InterruptedException {
        producer.publish("a", Map.of("amount", "secret"));
        try (var consumer = consumer().maxDeliveries(2).start(Order.class, Message::payload)) {
            deployment.waitUntilConsumed(stream, "g", DEADLINE);
        }
        var letter = deployment.deadLetters(stream, "g", Map.class, new JsonCodec()).get(0);
        var error = letter.lastError().orElseThrow();
        assertEquals(List.of(2L, Map.of("amount", "secret")), List.of(letter.deliveryCount(), letter.payload()));
        assertTrue(error.contains("\"amount\"") && !error.contains("secret"), error);
    }

    @Test
    void permanentFailureOfDecodingIsADeadLetter() throws InterruptedException {
        var json = "{\"name\": \"secret\"}".getBytes(UTF_8);
        producer.publish("a", json);
        try (var consumer = consumer().maxDeliveries(2).start(Retired.class, Message::payload)) {
            deployment.waitUntilConsumed(stream, "g", DEADLINE);
        }
        var letter = deployment.deadLetters(stream, "g", byte[].class, new JsonCodec()).get(0);
        assertArrayEquals(json, letter.payload());
        assertEquals(1, letter.deliveryCount());
        var error = letter.lastError().orElseThrow();
        assertTrue(error.endsWith("this type is retired") && !error.contains("secret"), error);
    }

    @Test
    void publishesToAMissingStreamShareAnAttemptAndAChild() throws InterruptedException {
        producer = deployment.connect(RscProducer.builder("missing")).build();
        var reasons = new LinkedBlockingQueue<Throwable>();
        Runnable publish = () -> producer.publishAsync("a", new Order(1))
                .whenComplete((published, error) -> reasons.add(assertInstanceOf(PublishException.class, error)));
        assertInstanceOf(
                RejectedException.class,
                assertThrows(PublishException.class, () -> producer.publish("a", new Order(1))).getCause());
        var first = child().orElseThrow();

        // The first of these attempts lasts until all the others wait for it.
        signal("STOP");
        var threads = Stream.generate(() -> new Thread(publish)).limit(40).peek(Thread::start).toList();
        while (!threads.stream().allMatch(ClientTest::waitsForConnection)) {
            Thread.sleep(10);
        }
        signal("CONT");
        for (var thread : threads) {
            thread.join();
        }
        assertEquals(40, reasons.size());
        assertEquals(1, reasons.stream().map(Throwable::getCause).distinct().count());
        assertEquals(first, child().orElseThrow());

        deployment.createStream("missing");
        producer.publish("a", new Order(1));
    }

    @Test
    void publishToAForbiddenStreamIsAPublishException() throws IOException {
        // The coordinator of a test deployment checks no roles.
        var coordinator = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        coordinator.createContext("/", exchange -> {
            var body = "{\"errorCode\": \"FORBIDDEN\", \"message\": \"forbidden\"}".getBytes(UTF_8);
            exchange.sendResponseHeaders(403, body.length);
            exchange.getResponseBody().write(body);
            exchange.close();
        });
        coordinator.start();
        var url = "http://127.0.0.1:" + coordinator.getAddress().getPort();
        try (var forbidden = deployment.connect(RscProducer.builder(stream)).coordinator(url).build()) {
            var error = assertThrows(PublishException.class, () -> forbidden.publish("a", new Order(1)));
            assertInstanceOf(AuthenticationException.class, error.getCause(), error.getMessage());
            assertFalse(error.isRetryable());
        } finally {
            coordinator.stop(0);
        }
    }

    private static boolean waitsForConnection(Thread thread) {
        return thread.getState() == Thread.State.WAITING
                && Stream.of(thread.getStackTrace()).anyMatch(frame -> frame.getMethodName().equals("open"));
    }

    private static void signal(String name) throws InterruptedException {
        try {
            new ProcessBuilder("sh", "-c", "kill -" + name + " " + child().orElseThrow().pid()).start().waitFor();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    @Test
    void stageOfAFutureHasTheCallersClassLoader() throws InterruptedException {
        producer.start();
        var application = new ClassLoader() {};
        Thread.currentThread().setContextClassLoader(application);
        signal("STOP");
        producer.publishAsync("a", new Order(1))
                .thenRun(() -> events.add(Thread.currentThread().getContextClassLoader().toString()));
        signal("CONT");
        assertEquals(application.toString(), events.take());
    }

    @Test
    void keyWaitsForItsHandlerAfterTheChildHasDied() throws InterruptedException {
        checkKeyWaitsAfter(consumer(), () -> child().orElseThrow().destroyForcibly());
    }

    @Test
    void keyWaitsForItsHandlerAfterAThreadOfTheLibraryIsOutOfMemory() throws InterruptedException {
        var threads = new AtomicInteger();
        var builder = consumer().threadFactory(task -> {
            if (threads.incrementAndGet() > 1) {
                throw new OutOfMemoryError("unable to create native thread");
            }
            return new Thread(task);
        });
        checkKeyWaitsAfter(builder, () -> producer.publishAsync("second", new Order(2)));
    }

    private void checkKeyWaitsAfter(RscConsumer.Builder builder, Runnable fault) throws InterruptedException {
        var shortLease = "[coordination]\nheartbeat-interval = '200ms'\nmember-lease-ttl = '4s'\nmutex-ttl = '1s'";
        try (var servers = TestDeployment.start(null, shortLease)) {
            servers.createStream(stream, "g");
            producer = servers.connect(RscProducer.builder(stream)).build();
            var slow = producer.publish("slow", new Order(1));
            var first = servers.connect(builder).start(Order.class, this::runStubbornly);
            assertEquals("started slow", events.take());
            fault.run();
            assertEquals("CHILD_PROCESS_ENDED", events.take());
            assertThrows(ChildProcessException.class, first::awaitTermination);

            try (var second = servers.connect(consumer()).start(Order.class, this::runStubbornly)) {
                // A later message of its shard starts only after the new consumer has been offered the slow one.
                var keys = IntStream.iterate(0, number -> number + 1).mapToObj(number -> "other" + number);
                var later = keys.filter(key -> producer.publish(key, new Order(3)).shard() == slow.shard()).findFirst();
                for (var event = ""; !event.equals("started " + later.orElseThrow()); event = events.take()) {
                    assertFalse(event.equals("started slow"));
                }
                assertFalse(events.contains("started slow"));
                gate.release();
                servers.waitUntilConsumed(stream, "g", DEADLINE);
                events.retainAll(List.of("returned", "started slow"));
                assertEquals(List.of("returned", "started slow"), List.copyOf(events));
            }
        }
    }

    @Test
    void stageOfAFutureMayBlock() {
        producer.start();
        var nested = producer.publishAsync("a", new Order(1)).thenApply(first -> producer.publish("a", new Order(2)));
        assertEquals(nested.join().streamKey(), producer.publish("a", new Order(3)).streamKey());
        var invalid = assertThrows(CompletionException.class, producer.publishAsync("\ud800", new Order(4))::join);
        assertInstanceOf(InvalidMessageException.class, invalid.getCause());
    }

    @Test
    void publishesGoOnBeyondTheWindow() {
        var large = "x".repeat(1 << 20);
        var results = IntStream.range(0, 20).mapToObj(number -> producer.publishAsync("a", large)).toList();
        assertEquals(20, results.stream().map(CompletableFuture::join).distinct().count());
    }

    @Test
    void publishThatWaitsForRoomFailsWithTheChild() throws InterruptedException {
        producer.start();
        signal("STOP");
        var first = producer.publishAsync("a", new byte[16 << 20]);
        var waiting = new CompletableFuture<CompletableFuture<Published>>();
        var caller = Thread.ofPlatform().start(() -> waiting.complete(producer.publishAsync("a", new Order(2))));
        while (Stream.of(caller.getStackTrace()).noneMatch(frame -> frame.getMethodName().equals("sendWithinWindow"))) {
            Thread.sleep(10);
        }

        child().orElseThrow().destroyForcibly();

        assertInstanceOf(IndeterminateException.class, assertThrows(CompletionException.class, first::join).getCause());
        var failure = assertThrows(CompletionException.class, waiting.join()::join).getCause();
        assertTrue(assertInstanceOf(UnavailableException.class, failure).isRetryable());
        producer.publish("a", new Order(1));
    }

    @Test
    void programThatCannotRunNamesTheSetting(@TempDir Path directory) throws IOException {
        var program = directory.resolve("rsc");
        var missing = assertThrows(
                ChildProcessException.class, () -> consumer().program(program).start(Order.class, message -> {}));
        assertTrue(missing.getMessage().endsWith("check the setting rsc.program"), missing.getMessage());
        try (var unstartable = deployment.connect(RscProducer.builder(stream)).program(program).build()) {
            assertFalse(assertThrows(PublishException.class, () -> unstartable.publish("a", "order")).isRetryable());
        }

        Files.writeString(program, "#!/bin/sh\nsed -u '1s/\"version\":\"/&9/' | rsc \"$@\"\n");
        Files.setPosixFilePermissions(program, PosixFilePermissions.fromString("rwx------"));
        var other = assertThrows(
                ChildProcessException.class, () -> consumer().program(program).start(Order.class, message -> {}));
        assertTrue(other.getMessage().startsWith("the Java library has version 9"), other.getMessage());
    }

    @Test
    void directoryThatOthersCanReplaceIsTheLastChoice(@TempDir Path shared, @TempDir Path own) throws IOException {
        Files.setPosixFilePermissions(shared, PosixFilePermissions.fromString("rwxrwx---"));
        try (var preferred = PrivateDirectory.createInOneOf(List.of(shared.toString(), own.toString()), true);
                var last = PrivateDirectory.createInOneOf(List.of("/missing", shared.toString()), true)) {
            assertTrue(preferred.resolve("rsc").startsWith(own.toRealPath()));
            assertTrue(last.resolve("rsc").startsWith(shared.toRealPath()));
            assertEquals("rwx------", PosixFilePermissions.toString(Files.getPosixFilePermissions(last.resolve("."))));
        }
    }

    @Test
    void childThatHangsIsEnded() throws InterruptedException {
        producer.start();
        signal("STOP");
        assertTrue(assertThrows(PublishException.class, () -> producer.publish("a", new Order(1))).mayBePublished());
        producer.publish("a", new Order(2));
    }
}
