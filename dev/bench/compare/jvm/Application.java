import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.annotation.JsonFormat;
import com.fasterxml.jackson.annotation.JsonInclude;
import com.fasterxml.jackson.annotation.JsonPropertyOrder;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicLong;

/** The part of the application in Java that every system shares. trial.py describes its input and output. */
abstract class Application {
    static final int CONCURRENCY = Integer.parseInt(System.getenv("CONCURRENCY"));
    static final ObjectMapper JSON = new ObjectMapper();
    private static final int PROGRESS_EVERY = 1_000;

    @JsonInclude(JsonInclude.Include.NON_NULL)
    public record Order(Long amount, Double seconds, Boolean fails, Double sentAt) {}

    @JsonFormat(shape = JsonFormat.Shape.ARRAY)
    @JsonPropertyOrder({"key", "order"})
    public record KeyedOrder(String key, Order order) {}

    interface Publisher {
        /** Returns when the server has confirmed every message. */
        void publish(List<KeyedOrder> batch) throws Exception;
    }

    private final AtomicLong handled = new AtomicLong();
    private final Map<String, Long> lastAmounts = new ConcurrentHashMap<>();

    abstract Publisher publisher();

    /** Starts the threads that call {@link #handle}. */
    abstract void consume();

    final void run(String role) throws Exception {
        if (role.equals("consume")) {
            consume();
            return;
        }
        var publisher = publisher();
        var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (var line = input.readLine(); line != null; line = input.readLine()) {
            var batch = List.of(JSON.readValue(line, KeyedOrder[].class));
            if (role.equals("flood")) {
                flood(publisher, batch);
            } else {
                publisher.publish(batch);
            }
        }
        System.exit(0);
    }

    final void handle(String key, Order order) {
        var startedAt = order.sentAt() == null ? 0 : now();
        if (order.seconds() != null) {
            sleep(order.seconds());
        }
        if (order.fails() != null) {
            throw new IllegalStateException("this release cannot handle the order");
        }
        if (order.amount() != null) {
            checkOrder(key, order.amount());
        }
        if (order.sentAt() != null) {
            report("probe", order.sentAt(), startedAt);
        }
        var count = handled.incrementAndGet();
        if (count == 1 || count % PROGRESS_EVERY == 0) {
            report("progress", count, now());
        }
    }

    /** The amounts of a key rise. No worker crashes while they are sent, so none may be repeated either. */
    private void checkOrder(String key, long amount) {
        var previous = lastAmounts.put(key, amount);
        if (previous != null && previous >= amount) {
            System.err.println(key + " got the amount " + amount + " after " + previous);
            Runtime.getRuntime().halt(1);
        }
    }

    private static void flood(Publisher publisher, List<KeyedOrder> batch) throws Exception {
        for (long count = batch.size(); ; count += batch.size()) {
            publisher.publish(batch);
            report("progress", count, now());
        }
    }

    private static void sleep(double seconds) {
        try {
            Thread.sleep(Math.round(seconds * 1_000));
        } catch (InterruptedException error) {
            throw new IllegalStateException("the handler was interrupted", error);
        }
    }

    private static double now() {
        var now = Instant.now();
        return now.getEpochSecond() + now.getNano() / 1e9;
    }

    private static void report(String kind, Number subject, double moment) {
        System.out.println("[\"" + kind + "\", " + subject + ", " + moment + "]");
    }
}
