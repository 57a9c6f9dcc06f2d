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
 * <p>Only this class's threads touch the pipes, so no interrupt can close one. The thread that reads the child's frames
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

    final Log log = new Log();
    private final Process process;
    private final Optional<WillSocket> wills;
    private final AtomicInteger silentSeconds = new AtomicInteger();
    /** It holds one frame for each running call and open request. The consumers and the callers limit those. */
    private final FrameQueue frames = new FrameQueue();

    private final AtomicLong lastId = new AtomicLong();
    private final Map<Long, CompletableFuture<?>> requests = new ConcurrentHashMap<>();
    private final Map<Long, RscConsumer.Receiver> receivers = new ConcurrentHashMap<>();
    private final Map<Long, Call> calls = new ConcurrentHashMap<>();
    /** It is created in advance, because there may be no memory when it is needed. */
    private final ChildProcessException outOfMemory =
            ChildProcessException.ended("the rsc child process was ended, because the JVM is out of memory", null);

    private volatile int clients;
    private volatile ChildProcessException failure;
    private boolean hasEndedDependents;

    private Child(Path program) throws IOException {
        var hello = new HashMap<String, Object>();
        hello.putAll(Map.of("id", nextId(), "name", "Java", "version", Program.version(), "wantsPings", true));
        process = Program.start(program, "sidecar", "--child", "--stdio");
        wills = WillSocket.listen();
        wills.ifPresent(socket -> hello.put("willSocket", socket.path().toString()));
        send(Wire.greeting(hello));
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
            child.startThread("rsc-writer", child::writeFrames);
            child.startThread("rsc-log", () -> child.log.forward(child.process.errorReader(UTF_8)));
            child.startThread("rsc-reader", child::readFrames);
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
            send(Wire.jsonFrame(type, body));
        }
    }

    private void send(byte[] frame) {
        if (!hasFailed()) {
            frames.add(frame);
        }
    }

    <T> CompletableFuture<T> request(String type, Map<String, ?> body) {
        return request(nextId(), type, body);
    }

    <T> CompletableFuture<T> request(long id, String type, Map<String, ?> body) {
        var withId = new HashMap<String, Object>(body);
        withId.put("id", id);
        return request(id, Wire.jsonFrame(type, withId));
    }

    /**
     * @param <T> the type of the answer: {@link PublishCall.Answer} for a publish, a list of {@link Delivery} for dead
     *     letters, and otherwise {@link JsonNode}
     */
    <T> CompletableFuture<T> request(long id, byte[] frame) {
        var reply = new CompletableFuture<T>();
        requests.put(id, reply);
        reply.whenComplete((value, error) -> requests.remove(id));
        send(frame);
        if (hasFailed()) {
            reply.completeExceptionally(failure);
        }
        return reply;
    }

    /** Runs a consumer. The reply comes when it has stopped. */
    CompletableFuture<JsonNode> consume(long id, Map<String, ?> body, RscConsumer.Receiver receiver) {
        receivers.put(id, receiver);
        var reply = this.<JsonNode>request(id, "consume", body);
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
        return this.<JsonNode>request(type, body).orTimeout(ANSWER_TIMEOUT.toMillis(), TimeUnit.MILLISECONDS);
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
            send(Wire.doneFrame(call));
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
        } catch (InterruptedException | OutOfMemoryError _) {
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

    private void writeFrames() throws InterruptedException {
        try {
            var output = process.getOutputStream();
            for (var frame = frames.take(); frame != null; frame = frames.take()) {
                output.write(frame);
                if (frames.isEmpty()) {
                    output.flush();
                }
            }
        } catch (IOException brokenPipe) {
            // The reader reports the child's end, with its cause.
        }
    }

    private void readFrames() throws IOException, InterruptedException {
        var frame = new FrameReader(process.getInputStream());
        var greeting = frame.readGreeting();
        if (greeting != null) {
            acceptGreeting(greeting);
            while (!hasFailed() && frame.next()) {
                silentSeconds.set(0);
                dispatch(frame);
            }
        }
        fail(ChildProcessException.ended("the rsc child process ended with exit code " + process.waitFor(), null));
    }

    private void acceptGreeting(JsonNode reply) throws IOException {
        if (reply.hasNonNull("failure")) {
            fail(Wire.toException(reply.get("failure")));
        } else if (wills.isPresent()) {
            wills.get().accept();
        }
    }

    private void dispatch(FrameReader frame) throws IOException {
        switch (frame.kind()) {
            case Wire.CALL_FRAME -> startCall(frame);
            case Wire.PUBLISHED_FRAME -> answer(frame.int64(), PublishCall.readAnswer(frame));
            case Wire.DEAD_LETTERS_FRAME -> answer(frame.int64(), Delivery.readList(frame));
            case Wire.JSON_FRAME -> dispatch(frame.json());
            default -> throw new IOException("unknown frame of kind " + frame.kind());
        }
    }

    private void dispatch(JsonNode event) throws IOException {
        switch (event.path("type").asText()) {
            case "reply" -> complete(event);
            case "abort" -> abort(event.path("call").asLong(), event.path("cause").asText());
            case "ping" -> send("pong", Map.of("at", now()));
            default -> throw new IOException("unknown event of type " + event.path("type"));
        }
    }

    private void complete(JsonNode reply) {
        var id = reply.path("id").asLong();
        var request = requests.get(id);
        if (request != null && reply.hasNonNull("failure")) {
            request.completeExceptionally(Wire.toException(reply.get("failure")));
        } else {
            answer(id, reply.get("value"));
        }
    }

    @SuppressWarnings("unchecked")
    private <T> void answer(long id, T value) {
        var request = (CompletableFuture<T>) requests.get(id);
        if (request != null) {
            request.complete(value);
        }
    }

    private void startCall(FrameReader frame) {
        var id = frame.int64();
        var receiver = receivers.get(frame.int64());
        if (receiver == null) {
            sendOutcome(id, Call.NOT_STARTED);
            return;
        }
        var startBy = frame.int64();
        var call = new Call(this, receiver, id, startBy, Delivery.readList(frame));
        calls.put(call.id, call);
        receiver.threads().start(call);
    }

    private void abort(long id, String cause) {
        var call = calls.get(id);
        if (call == null) {
            return;
        }
        var reason = switch (cause) {
            case "timeout" -> Cancellation.TIMEOUT;
            case "request" -> Cancellation.REQUEST;
            default -> Cancellation.SHARD_LOST;
        };
        if (cause.equals("frozen")) {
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
        frames.close();
        for (var call : calls.values()) {
            call.abandon(Cancellation.CHILD_PROCESS_ENDED);
        }
        SHARED.values().remove(this);
        for (var request : requests.values()) {
            request.completeExceptionally(failure);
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
