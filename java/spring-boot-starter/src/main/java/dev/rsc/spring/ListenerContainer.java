package dev.rsc.spring;

import dev.rsc.Readiness;
import dev.rsc.RscConsumer;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** Keeps one listener's consumer running, from its first start until it is stopped. */
final class ListenerContainer {
    private static final Logger LOGGER = LoggerFactory.getLogger(ListenerContainer.class);
    private static final Duration FIRST_BACKOFF = Duration.ofSeconds(1);
    private static final Duration MAX_BACKOFF = Duration.ofSeconds(30);

    final Listener listener;
    private final Supplier<RscConsumer> starter;
    private final CountDownLatch stopRequest = new CountDownLatch(1);
    private final CompletableFuture<Void> stopped = new CompletableFuture<>();
    private volatile RscConsumer consumer;

    /** Starts the first consumer, whose failure is that of the application's startup. */
    ListenerContainer(Listener listener, Supplier<RscConsumer> starter) {
        this.listener = listener;
        this.starter = starter;
        consumer = starter.get();
        var supervisor = new Thread(this::supervise, "rsc-listener-" + listener);
        // It keeps an application without a web server alive, also between two consumers.
        supervisor.setDaemon(false);
        supervisor.start();
    }

    Readiness readiness() {
        return consumer.readiness();
    }

    /** Starts the drain. The future completes when that has ended. */
    CompletableFuture<Void> stop() {
        stopRequest.countDown();
        consumer.stop();
        return stopped;
    }

    private void supervise() {
        var backoff = FIRST_BACKOFF;
        var isOutOfMemory = false;
        while (!stopped.isDone()) {
            // Even the first use of a class needs memory, so the `catch` blocks call nothing.
            try {
                if (isOutOfMemory) {
                    Thread.sleep(FIRST_BACKOFF.toMillis());
                    isOutOfMemory = false;
                }
                backoff = restartAfterTermination(backoff);
            } catch (InterruptedException _) {
                // Only `stop` ends a listener.
            } catch (OutOfMemoryError error) {
                isOutOfMemory = true;
            }
        }
    }

    /** Returns the next backoff. It starts again after a consumer that has run for longer than the longest one. */
    private Duration restartAfterTermination(Duration lastBackoff) throws InterruptedException {
        var startedAt = System.nanoTime();
        try {
            consumer.awaitTermination();
        } catch (RuntimeException failure) {
            // A consumer logs its own failure.
        }
        var backoff = System.nanoTime() - startedAt > MAX_BACKOFF.toNanos() ? FIRST_BACKOFF : lastBackoff;
        if (stopRequest.await(backoff.toMillis(), TimeUnit.MILLISECONDS)) {
            stopped.complete(null);
        } else {
            restart();
        }
        return Collections.min(List.of(backoff.multipliedBy(2), MAX_BACKOFF));
    }

    private void restart() {
        try {
            consumer = starter.get();
            LOGGER.info("the listener has restarted listener={}", listener);
        } catch (RuntimeException error) {
            LOGGER.warn("failed to restart the listener listener={} error={}", listener, error.toString());
        }
        // `stop` may have seen the former consumer.
        if (stopRequest.getCount() == 0) {
            consumer.stop();
        }
    }
}
