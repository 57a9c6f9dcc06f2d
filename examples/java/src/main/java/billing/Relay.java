package billing;

import dev.rsc.BatchPublishException;
import dev.rsc.OutgoingMessage;
import dev.rsc.spring.RscTemplate;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.locks.LockSupport;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.context.SmartLifecycle;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.stereotype.Component;

/**
 * Publishes the rows of the outbox at least once, and those of each key in order.
 *
 * <p>Every replica runs a relay. The lease only saves repeats. Order does not depend on it, because every read starts
 * at a key's first row. Nothing here is {@code @Transactional}, so a frozen relay holds no lock.
 */
@Component
class Relay implements SmartLifecycle {
    private static final Logger LOGGER = LoggerFactory.getLogger(Relay.class);

    private static final int BATCH_SIZE = 500;
    private static final Duration POLL_INTERVAL = Duration.ofMillis(100);
    private static final Duration RETRY_INTERVAL = Duration.ofSeconds(1);
    private static final Duration WARNING_INTERVAL = Duration.ofSeconds(10);

    private static final String RENEW_LEASE = """
            UPDATE outbox_lease SET owner = :owner, expires_at = current_timestamp + interval '5' second
            WHERE stream = :stream AND (owner = :owner OR expires_at <= current_timestamp)""";
    private static final String CREATE_LEASE = """
            INSERT INTO outbox_lease (stream, owner, expires_at)
            VALUES (:stream, :owner, current_timestamp + interval '5' second)
            ON CONFLICT DO NOTHING""";
    private static final String RELEASE_LEASE = """
            UPDATE outbox_lease SET expires_at = current_timestamp
            WHERE stream = :stream AND owner = :owner""";
    private static final String READ_ROWS = """
            SELECT event_id, event_key, data FROM outbox
            WHERE stream = ? AND event_key > ? ORDER BY event_key, id LIMIT ?""";
    // After a reset of the sequence, `id` could name a row that has not been published.
    private static final String DELETE_ROWS = "DELETE FROM outbox WHERE event_id IN (:eventIds)";

    record Row(UUID eventId, String eventKey, String data) {
        OutgoingMessage toMessage() {
            // As a raw field, the text is stored as it is. As a payload, it would be encoded again.
            return OutgoingMessage.of(eventKey, null).withField("data", data).withField("event_id", eventId.toString());
        }
    }

    private record Batch(List<Row> confirmed, List<Row> failed) {}

    /** The outcome of one walk through the keys. */
    private static final class Pass {
        boolean hasPublished;
        boolean hasFailed;
    }

    private final JdbcClient database;
    private final RscTemplate rsc;
    private final String stream = OrderEvent.STREAM;
    private final Map<String, Object> lease = Map.of("stream", stream, "owner", UUID.randomUUID());
    private String afterKey = "";
    private Instant nextWarningAt = Instant.MIN;
    private volatile boolean isRunning;
    private Thread thread;

    Relay(JdbcClient database, RscTemplate rsc) {
        this.database = database;
        this.rsc = rsc;
    }

    @Override
    public void start() {
        isRunning = true;
        thread = new Thread(this::run, "outbox-relay");
        // Otherwise the replica would go on taking orders without a relay, as after an OutOfMemoryError.
        thread.setUncaughtExceptionHandler((ended, error) -> {
            LOGGER.error("the relay has ended stream={}", stream, error);
            Runtime.getRuntime().halt(1);
        });
        thread.start();
    }

    @Override
    public void stop() {
        isRunning = false;
        try {
            thread.join();
        } catch (InterruptedException error) {
            Thread.currentThread().interrupt();
        }
    }

    @Override
    public boolean isRunning() {
        return isRunning;
    }

    private void run() {
        while (isRunning) {
            var outcome = runPass();
            if (!outcome.hasPublished) {
                // Otherwise a relay that cannot reach Redis would keep the lease for ever.
                releaseLease();
                LockSupport.parkNanos((outcome.hasFailed ? RETRY_INTERVAL : POLL_INTERVAL).toNanos());
            }
        }
        releaseLease();
    }

    private Pass runPass() {
        var outcome = new Pass();
        try {
            while (isRunning && takeLease()) {
                var rows = read();
                var batch = publish(rows);
                if (!batch.confirmed().isEmpty()) {
                    execute(DELETE_ROWS, Map.of("eventIds", batch.confirmed().stream().map(Row::eventId).toList()));
                    outcome.hasPublished = true;
                }
                if (!batch.failed().isEmpty()) {
                    outcome.hasFailed = true;
                }
                if (rows.size() < BATCH_SIZE) {
                    afterKey = "";
                    break;
                }
                // Go on after the last failed key, or its rows could crowd out the next key.
                var passed = batch.failed().isEmpty() ? rows : batch.failed();
                afterKey = passed.get(passed.size() - 1).eventKey();
            }
        } catch (RuntimeException error) {
            warn("failed to use the outbox", error);
            outcome.hasFailed = true;
        }
        return outcome;
    }

    private List<Row> read() {
        return database.sql(READ_ROWS).params(stream, afterKey, BATCH_SIZE).query(Row.class).list();
    }

    /** Within a batch, a failed row stops the later rows of its key, and other keys go on. */
    private Batch publish(List<Row> rows) {
        if (rows.isEmpty()) {
            return new Batch(List.of(), List.of());
        }
        try {
            rsc.publishBatch(stream, rows.stream().map(Row::toMessage).toList());
            return new Batch(rows, List.of());
        } catch (BatchPublishException error) {
            var batch = new Batch(new ArrayList<>(), new ArrayList<>());
            for (var index = 0; index < rows.size(); index++) {
                var isConfirmed = error.results().get(index).failure() == null;
                (isConfirmed ? batch.confirmed() : batch.failed()).add(rows.get(index));
            }
            warn("failed to publish events key=" + batch.failed().get(0).eventKey(), error);
            return batch;
        } catch (RuntimeException error) {
            warn("failed to publish events", error);
            return new Batch(List.of(), rows);
        }
    }

    private boolean takeLease() {
        if (execute(RENEW_LEASE, lease) == 1) {
            return true;
        }
        return execute(CREATE_LEASE, lease) == 1;
    }

    private void releaseLease() {
        try {
            execute(RELEASE_LEASE, lease);
        } catch (RuntimeException error) {
            // The lease expires by itself.
        }
    }

    /** Returns the number of changed rows. */
    private int execute(String statement, Map<String, ?> parameters) {
        return database.sql(statement).params(parameters).update();
    }

    private void warn(String text, Exception error) {
        if (Instant.now().isAfter(nextWarningAt)) {
            nextWarningAt = Instant.now().plus(WARNING_INTERVAL);
            LOGGER.warn("{} stream={} error={}", text, stream, error.toString());
        }
    }
}
