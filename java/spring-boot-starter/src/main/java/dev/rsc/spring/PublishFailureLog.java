package dev.rsc.spring;

import java.time.Duration;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** Logs a stream's first failed publish at once, and then the number of further ones in the next seconds. */
final class PublishFailureLog {
    private static final Logger LOGGER = LoggerFactory.getLogger(RscTemplate.class);
    private static final Duration INTERVAL = Duration.ofSeconds(10);

    private record Omitted(long count, String lastError) {
        Omitted add(Omitted next) {
            return new Omitted(count + 1, next.lastError);
        }
    }

    /** The failures since the line about each stream, until its interval ends. */
    private final Map<String, Omitted> omitted = new ConcurrentHashMap<>();

    void add(String stream, Throwable error) {
        // Its causes are left out, because a codec's exception can quote the payload.
        var text = (error instanceof CompletionException ? error.getCause() : error).toString();
        if (omitted.merge(stream, new Omitted(0, text), Omitted::add).count() == 0) {
            LOGGER.error("failed to publish a message stream={} error={}", stream, text);
            CompletableFuture.delayedExecutor(INTERVAL.toMillis(), TimeUnit.MILLISECONDS).execute(() -> flush(stream));
        }
    }

    /** Logs the numbers whose intervals have not ended. */
    void flush() {
        omitted.keySet().forEach(this::flush);
    }

    private void flush(String stream) {
        var failures = omitted.remove(stream);
        if (failures != null && failures.count() > 0) {
            LOGGER.error(
                    "failed to publish more messages stream={} count={} last_error={}",
                    stream, failures.count(), failures.lastError());
        }
    }
}
