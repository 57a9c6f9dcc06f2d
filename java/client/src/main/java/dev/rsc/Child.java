package dev.rsc;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;

/**
 * The process {@code rsc sidecar --child}, which all clients with the same program share.
 *
 * <p>Only this class's threads touch the pipes, so no interrupt can close one. The thread that reads the child's lines
 * completes the futures of {@link #request}, so their dependent stages must neither block nor run application code.
 */
final class Child {
    private static final Duration EXIT_TIMEOUT = Duration.ofSeconds(5);
    /** The child answers these questions from memory, unless it is frozen. */
    private static final Duration ANSWER_TIMEOUT = Duration.ofSeconds(5);
    /** The child pings every second. Counting the seconds leaves out those for which this process was frozen too. */
    private static final int MAX_SILENT_SECONDS = 20;

    private static final long MEMORY_RETRY_MILLIS = 100;

    /** The children that take new clients. It is also the lock for their counts of clients. */
    private static final Map<Optional<Path>, Child> SHARED = new HashMap<>();

    private interface Task {
        void run() throws IOException, InterruptedException;
    }

    /** A request that waits for its reply. */
    private record Request<T>(Wire.ValueReader<T> reader, CompletableFuture<T> reply) {
        void complete(Wire.Event event) throws IOException {
            reply.complete(reader.read(event.parseValue()));
        }
    }

    final Log log = new Log();
    private final Process process;
    private final Optional<WillSocket> wills;
    private final AtomicInteger silentSeconds = new AtomicInteger();
    /** It holds one line for each running call and open request. The consumers and the callers limit those. */
    private final LineQueue lines = new LineQueue();

    private final AtomicLong lastId = new AtomicLong();
    private final Map<Long, Request<?>> requests = new ConcurrentHashMap<>();
    private final Map<Long, RscConsumer.Receiver> receivers = new ConcurrentHashMap<>();
    private final Map<Long, Call> calls = new ConcurrentHashMap<>();
    private final long helloId = nextId();
    /** It is created in advance, because there may be no memory when it is needed. */
    private final ChildProcessException outOfMemory =
            ChildProcessException.ended("the rsc child process was ended, because the JVM is out of memory", null);

    private volatile int clients;
    private volatile ChildProcessException failure;
    private boolean hasEndedDependents;

    private Child(Path program) throws IOException {
        var hello = new HashMap<String, Object>();
        hello.putAll(Map.of("id", helloId, "name", "Java", "version", Program.version(), "wantsPings", true));
        process = Program.start(program, "sidecar", "--child", "--stdio");
        wills = WillSocket.listen();
        wills.ifPresent(socket -> hello.put("willSocket", socket.path().toString()));
        send("hello", hello);
    }

    /** Returns the running child, or starts one. Each call needs a {@link #release}. */
    static Child acquire(Path program) {
        synchronized (SHARED) {
            var child = SHARED.get(Optional.ofNullable(program));
            if (child == null || child.hasFailed()) {
                child = start(program);
                SHARED.put(Optional.ofNullable(program), child);
            }
            child.clients += 1;
            return child;
        }
    }

    private static Child start(Path program) {
        try {
            var child = new Child(program);
            child.startThread("rsc-writer", child::writeLines);
            child.startThread("rsc-log", () -> child.log.forward(child.process.errorReader(UTF_8)));
            child.startThread("rsc-reader", child::readEvents);
            child.startThread("rsc-watchdog", child::watchForSilence);
            return child;
        } catch (IOException error) {
            throw new ChildProcessException("failed to start rsc: " + error, error);
        }
    }

    /** Returns the metrics of a running child, or nothing. */
    static String metrics() {
        Optional<Child> running;
        synchronized (SHARED) {
            running = SHARED.values().stream().filter(child -> !child.hasFailed()).findAny();
        }
        var reply = running.map(child -> child.ask("metrics", Map.of()).thenApply(JsonNode::asText));
        return reply.map(text -> text.exceptionally(error -> "").join()).orElse("");
    }

    /** Gives up one {@link #acquire}. After the last one, it waits for the child to exit. */
    void release() {
        boolean isClosing;
        synchronized (SHARED) {
            clients -= 1;
            isClosing = closeIfUnused();
        }
        if (isClosing) {
            process.onExit().completeOnTimeout(process, EXIT_TIMEOUT.toMillis(), TimeUnit.MILLISECONDS).join();
        }
    }

    /** The child takes {@code close} for the end of all handlers, so this waits for them. */
    private boolean closeIfUnused() {
        synchronized (SHARED) {
            if (!calls.isEmpty()) {
                return false;
            }
            if (hasFailed() && wills.isPresent()) {
                wills.get().close();
            }
            if (clients > 0) {
                return false;
            }
            SHARED.values().remove(this);
            send("close", Map.of());
            return true;
        }
    }

    boolean hasFailed() {
        return failure != null;
    }

    /** Returns the ID for a request. A client has that of the request that opens it. */
    long nextId() {
        return lastId.incrementAndGet();
    }

    void send(String type, Map<String, ?> body) {
        if (!hasFailed()) {
            lines.add(Wire.encode(type, body));
        }
    }

    CompletableFuture<JsonNode> request(String type, Map<String, ?> body) {
        return request(nextId(), type, body);
    }

    CompletableFuture<JsonNode> request(long id, String type, Map<String, ?> body) {
        return request(id, type, body, Wire::readTree);
    }

    <T> CompletableFuture<T> request(long id, String type, Map<String, ?> body, Wire.ValueReader<T> reader) {
        var withId = new HashMap<String, Object>(body);
        withId.put("id", id);
        var reply = new CompletableFuture<T>();
        requests.put(id, new Request<>(reader, reply));
        reply.whenComplete((value, error) -> requests.remove(id));
        send(type, withId);
        if (hasFailed()) {
            reply.completeExceptionally(failure);
        }
        return reply;
    }

    /** Runs a consumer. The reply comes when it has stopped. */
    CompletableFuture<JsonNode> consume(long id, Map<String, ?> body, RscConsumer.Receiver receiver) {
        receivers.put(id, receiver);
        var reply = request(id, "consume", body);
        // Without memory, a dependent stage may never complete, so the consumer gets the reply itself.
        reply.whenComplete((report, error) -> receivers.remove(id));
        return reply;
    }

    Readiness readiness(long client) {
        return ask("health", Map.of("client", client))
                .thenApply(reason -> new Readiness(reason.isNull(), reason.textValue()))
                .exceptionally(error -> new Readiness(false, "the rsc child process does not answer"))
                .join();
    }

    private CompletableFuture<JsonNode> ask(String type, Map<String, ?> body) {
        return request(type, body).orTimeout(ANSWER_TIMEOUT.toMillis(), TimeUnit.MILLISECONDS);
    }

    /** Returns whether the current thread is running a handler of this consumer. */
    boolean isInHandler(long client) {
        var receiver = receivers.get(client);
        return calls.values().stream().anyMatch(call -> call.runsOnCurrentThread(receiver));
    }

    /** Reports the end of a call, after which its key may go on. */
    void endCall(Call call, Object outcome) {
        // `close` must follow the outcomes, and must not wait for a call that has sent its own.
        sendOutcome(call.id, outcome);
        calls.remove(call.id);
        if (clients == 0 || hasFailed()) {
            closeIfUnused();
        }
    }

    private void sendOutcome(long call, Object outcome) {
        if (!Call.DONE.equals(outcome)) {
            send("ended", Map.of("call", call, "outcome", outcome));
        } else if (!hasFailed()) {
            lines.add(Wire.encodeSuccess(call));
        }
    }

    /** Ends a call that cannot run or report its outcome, for which the child would wait for ever. */
    void failCall(Call call, Throwable cause) {
        calls.remove(call.id);
        fail(cause);
    }

    /** Pauses after an {@code OutOfMemoryError}. Loading a class needs memory, so it uses only loaded ones. */
    static void waitForMemory() {
        try {
            Thread.sleep(MEMORY_RETRY_MILLIS);
        } catch (InterruptedException | OutOfMemoryError ignored) {
            // The caller tries again at once.
        }
    }

    /** Returns the milliseconds on the clock that the answers to pings show the child. */
    static long now() {
        return TimeUnit.NANOSECONDS.toMillis(System.nanoTime());
    }

    private void startThread(String name, Task task) {
        Runnable guarded = () -> {
            try {
                task.run();
            } catch (Throwable error) {
                fail(error);
            }
        };
        // The thread outlives the client that has started it, so it must not keep that one's class loader.
        var thread = new Thread(null, guarded, name, 0, false);
        thread.setContextClassLoader(Child.class.getClassLoader());
        thread.setDaemon(true);
        try {
            thread.start();
        } catch (OutOfMemoryError error) {
            fail(error);
        }
    }

    /** All timeouts are the child's, so one that hangs would keep every caller waiting. */
    private void watchForSilence() throws InterruptedException {
        while (!process.waitFor(1, TimeUnit.SECONDS)) {
            if (silentSeconds.incrementAndGet() > MAX_SILENT_SECONDS) {
                fail(ChildProcessException.ended("the rsc child process was ended, because it did not answer", null));
            }
        }
    }

    private void writeLines() throws InterruptedException {
        try {
            var output = process.getOutputStream();
            for (var line = lines.take(); line != null; line = lines.take()) {
                output.write(line);
                if (lines.isEmpty()) {
                    output.flush();
                }
            }
        } catch (IOException brokenPipe) {
            // The reader reports the child's end, with its cause.
        }
    }

    private void readEvents() throws IOException, InterruptedException {
        var json = Wire.JSON.createParser(process.getInputStream());
        while (!hasFailed() && json.nextToken() != null) {
            var event = Wire.Event.read(json);
            silentSeconds.set(0);
            switch (event.type()) {
                case "reply" -> complete(event);
                case "call" -> startCall(event);
                case "abort" -> abort(event);
                case "ping" -> send("pong", Map.of("at", now()));
                default -> throw new IOException("unknown line of type " + event.type());
            }
        }
        fail(ChildProcessException.ended("the rsc child process ended with exit code " + process.waitFor(), null));
    }

    private void complete(Wire.Event reply) throws IOException {
        var error = reply.failure();
        var request = requests.get(reply.id());
        if (reply.id() == helloId && error != null) {
            fail(error);
        } else if (reply.id() == helloId && wills.isPresent()) {
            wills.get().accept();
        } else if (request != null && error != null) {
            request.reply().completeExceptionally(error);
        } else if (request != null) {
            request.complete(reply);
        }
    }

    private void startCall(Wire.Event event) {
        var receiver = receivers.get(event.client());
        if (receiver == null) {
            sendOutcome(event.call(), Call.NOT_STARTED);
            return;
        }
        var call = new Call(this, receiver, event);
        calls.put(call.id, call);
        receiver.threads().start(call);
    }

    private void abort(Wire.Event event) {
        var call = calls.get(event.call());
        if (call == null) {
            return;
        }
        var reason = switch (event.cause()) {
            case "timeout" -> Cancellation.TIMEOUT;
            case "request" -> Cancellation.REQUEST;
            default -> Cancellation.SHARD_LOST;
        };
        if (event.cause().equals("frozen")) {
            call.abandon(reason);
        } else {
            call.cancel(reason);
        }
    }

    /**
     * Ends the child and everything that depends on it.
     *
     * <p>The child is killed, because the end of its input would tell it that all handlers have ended.
     */
    private void fail(Throwable cause) {
        // Under this lock, no client can start the next child before the keys of the running calls are protected.
        synchronized (SHARED) {
            while (true) {
                try {
                    if (!hasEndedDependents) {
                        endDependents(cause);
                    }
                    closeIfUnused();
                    return;
                } catch (OutOfMemoryError again) {
                    waitForMemory();
                }
            }
        }
    }

    /** It may run again after any of its steps. */
    private void endDependents(Throwable cause) {
        process.toHandle().destroyForcibly();
        if (failure == null) {
            failure = toFailure(cause);
        }
        lines.close();
        for (var call : calls.values()) {
            call.abandon(Cancellation.CHILD_PROCESS_ENDED);
        }
        SHARED.values().remove(this);
        for (var request : requests.values()) {
            request.reply().completeExceptionally(failure);
        }
        hasEndedDependents = true;
    }

    private ChildProcessException toFailure(Throwable cause) {
        if (cause instanceof ChildProcessException ending) {
            return ending;
        }
        if (cause instanceof OutOfMemoryError) {
            return outOfMemory;
        }
        return ChildProcessException.ended("the rsc child process was ended after " + cause, cause);
    }
}
