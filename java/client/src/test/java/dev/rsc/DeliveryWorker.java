package dev.rsc;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Stands in for {@code rsc consume --log -} in the random delivery test and the soak.
 *
 * <p>The library has no callbacks for shards. In this log, a shard's session therefore begins with the first call that
 * has its fencing token.
 */
final class DeliveryWorker {
    private static final class Session {
        final long firstToken;
        final Set<Message<?>> running = new HashSet<>();
        long lastToken;
        long lastStartUs;

        Session(long token) {
            firstToken = token;
            lastToken = token;
        }
    }

    private final Map<String, String> flags = new HashMap<>();
    private final Map<Integer, Session> sessions = new HashMap<>();
    private final AtomicLong attempts = new AtomicLong();

    /** The arguments are {@code consume STREAM GROUP}, and then flags with their values. */
    public static void main(String[] arguments) {
        var worker = new DeliveryWorker();
        for (int index = 3; index < arguments.length; index += 2) {
            worker.flags.merge(arguments[index], arguments[index + 1], (first, second) -> first + "," + second);
        }
        var builder = worker.configure(RscConsumer.builder(arguments[1], arguments[2]).shutdownHook(false));
        var consumer = builder.start(Object.class, worker::handle);
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            consumer.close();
            List.copyOf(worker.sessions.keySet()).forEach(worker::endSession);
            // The tests expect the exit code of rsc.
            Runtime.getRuntime().halt(0);
        }));
    }

    private Optional<String> flag(String name) {
        return Optional.ofNullable(flags.get("--" + name));
    }

    private Optional<Duration> duration(String name) {
        return flag(name).map(text -> Duration.ofMillis(Long.parseLong(text.replace("ms", ""))));
    }

    private RscConsumer.Builder configure(RscConsumer.Builder builder) {
        flag("member-id").ifPresent(builder::memberId);
        flag("coordinator").ifPresent(builder::coordinator);
        flag("redis-url").ifPresent(builder::redis);
        flag("user").ifPresent(user -> builder.credentials(Credentials.login(user, System.getenv("RSC_PASSWORD"))));
        flag("concurrency").map(Integer::valueOf).ifPresent(builder::concurrency);
        flag("max-deliveries").map(Long::valueOf).ifPresent(builder::maxDeliveries);
        flag("tenant-separator").ifPresent(builder::tenantSeparator);
        duration("retry-delay").ifPresent(builder::retryDelay);
        duration("retry-for").ifPresent(builder::retryFor);
        duration("handoff-wait").ifPresent(builder::handoffWait);
        return builder;
    }

    private void handle(Message<Object> message) throws InterruptedException {
        var session = logStart(message);
        var outcome = "failed";
        try {
            work(message);
            outcome = "handled";
        } finally {
            logEnd(session, message, outcome);
        }
    }

    private void work(Message<Object> message) throws InterruptedException {
        var fields = message.fields().keySet();
        if (fields.contains("invalid")) {
            throw new PermanentException("the order is invalid");
        }
        if (fields.contains("outageFile") && Files.exists(Path.of(message.text("outageFile")))) {
            Thread.sleep(Long.parseLong(message.text("failAfterMs")));
            throw new IllegalStateException("a dependency is down");
        }
        var usualMs = duration("handler-delay").orElse(Duration.ZERO).toMillis();
        Thread.sleep(fields.contains("workMs") ? Long.parseLong(message.text("workMs")) : usualMs);
        var failsEvery = flag("fail-every").map(Long::valueOf).orElseThrow();
        if (attempts.incrementAndGet() % failsEvery == 0 && message.deliveryCount() == 1) {
            throw new IllegalStateException("--fail-every");
        }
    }

    private synchronized Session logStart(Message<?> message) {
        var token = message.fencingToken().orElseThrow();
        var session = sessions.get(message.shard());
        if (session != null && token < session.firstToken) {
            throw new IllegalStateException("the shard was lost");
        }
        // A token also rises within a session, if the shard is granted again while its calls go on.
        if (session != null && token > session.lastToken && session.running.stream().allMatch(Message::isCancelled)) {
            endSession(message.shard());
            session = null;
        }
        var nowUs = nowUs();
        if (session == null) {
            session = new Session(token);
            sessions.put(message.shard(), session);
            print(line("assigned", nowUs, message.shard(), token));
        }
        session.lastToken = Math.max(session.lastToken, token);
        session.lastStartUs = nowUs;
        session.running.add(message);
        print(describe("delivered", nowUs, message));
        return session;
    }

    /** As in {@code rsc consume}, a cancelled call has no outcome. */
    private synchronized void logEnd(Session session, Message<?> message, String outcome) {
        session.running.remove(message);
        if (!message.isCancelled()) {
            print(describe(outcome, nowUs(), message));
        }
    }

    private synchronized void endSession(int shard) {
        var session = sessions.remove(shard);
        print(line("revoked", session.lastStartUs, shard, session.lastToken));
    }

    private ObjectNode describe(String event, long atUs, Message<?> message) {
        return line(event, atUs, message.shard(), message.fencingToken().orElseThrow())
                .put("id", message.entryId())
                .put("key", message.key())
                .put("deliveries", message.deliveryCount())
                .put("sequence", Long.parseLong(message.text("sequence")));
    }

    private ObjectNode line(String event, long atUs, int shard, long token) {
        var line = Wire.JSON.createObjectNode().put("atUs", atUs).put("event", event);
        return line.put("member", flags.get("--member-id")).put("shard", shard).put("fencingToken", token);
    }

    private static long nowUs() {
        return TimeUnit.MICROSECONDS.convert(Duration.between(Instant.EPOCH, Instant.now()));
    }

    private static void print(JsonNode line) {
        System.out.println(line);
    }
}
