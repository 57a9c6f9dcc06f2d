package dev.rsc;

import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.Semaphore;
import java.util.function.Supplier;

/**
 * Publishes each message to the shard for its key, in the order of the calls. Share one between all threads.
 * A failed call does not stop later ones, so retry it before you publish the key's next message.
 *
 * <p>It connects when it is first used. Every failed publish is a {@link PublishException}, also if it cannot connect
 * or is closed. An interrupt does not end a call, so that its outcome is known.
 */
public final class RscProducer implements AutoCloseable {
    /** The child holds about this much of a producer's messages, and at least one call. Other calls wait. */
    private static final int WINDOW_BYTES = 16 << 20;
    /** Runs the stages that an application adds to a future, which must not delay the child's frames. */
    private static final Executor CALLBACKS = new ForkJoinPool(
            Math.max(2, Runtime.getRuntime().availableProcessors()),
            ForkJoinPool.defaultForkJoinWorkerThreadFactory,
            /* handler= */ null,
            /* asyncMode= */ true);

    private final Connection connection;
    private final Codec codec;
    private final Semaphore window = new Semaphore(WINDOW_BYTES, true);

    private RscProducer(Builder builder) {
        connection = new Connection("produce", Map.of(), builder.settings());
        codec = builder.codec;
    }

    public static Builder builder(String stream) {
        return new Builder(stream);
    }

    /**
     * Connects, and waits until the stream is found. Call it to notice a wrong setting before any publish.
     *
     * @throws ConfigException for an invalid option
     * @throws RejectedException if the coordinator rejects the producer
     * @throws StartException if it is not ready after 10 s
     * @throws IllegalStateException after {@link #close}
     */
    public void start() {
        Wire.await(connection.request("ready", Map.of()));
    }

    /**
     * Publishes one message, and waits until Redis has it.
     *
     * @throws PublishException see its {@code isRetryable} and {@code mayBePublished}
     */
    public Published publish(String key, Object payload) {
        return publish(OutgoingMessage.of(key, payload));
    }

    /** Like {@link #publish(String, Object)}, with raw fields or a trace context. */
    public Published publish(OutgoingMessage message) {
        return Wire.await(send(List.of(message)).thenApply(RscProducer::single));
    }

    /**
     * Like {@link #publish(String, Object)}, but returns a future, which has any exception. It blocks only
     * while the producer connects, or while 16 MiB of its messages are pending.
     */
    public CompletableFuture<Published> publishAsync(String key, Object payload) {
        return async(() -> send(List.of(OutgoingMessage.of(key, payload))).thenApply(RscProducer::single));
    }

    /** Like {@link #publishAsync(String, Object)}, with raw fields or a trace context. */
    public CompletableFuture<Published> publishAsync(OutgoingMessage message) {
        return async(() -> send(List.of(message)).thenApply(RscProducer::single));
    }

    /**
     * Publishes several messages, keeping the order of each key. All must be sent within {@code publishTimeout}.
     *
     * @throws BatchPublishException if some failed. A batch is not atomic: a failed message stops the later ones with
     *     its key, and other keys go on.
     */
    public List<Published> publishBatch(List<OutgoingMessage> messages) {
        return Wire.await(send(messages).thenApply(RscProducer::all));
    }

    /** Connects if necessary, so that a probe need not wait for a publish. */
    public Readiness readiness() {
        try {
            var session = connection.open();
            return session.child().readiness(session.id());
        } catch (RscException | IllegalStateException error) {
            return new Readiness(false, error.getMessage());
        }
    }

    /**
     * Asks whether Redis and a coordinator answer and accept the credentials, which can take several seconds. Unlike
     * {@link #readiness}, it does not look for the stream.
     */
    public Readiness serverReadiness() {
        try {
            connection.probe();
            return new Readiness(true, null);
        } catch (RscException | IllegalStateException error) {
            return new Readiness(false, error.getMessage());
        }
    }

    /** Rejects new messages, and waits for the pending ones. */
    @Override
    public void close() {
        connection.close();
    }

    private static <T> CompletableFuture<T> async(Supplier<CompletableFuture<T>> call) {
        try {
            return call.get().whenCompleteAsync((result, error) -> {}, callbacksOfCaller());
        } catch (RscException error) {
            return CompletableFuture.failedFuture(error);
        }
    }

    /** The pool's threads have the system's class loader, which cannot see the classes in a fat jar. */
    private static Executor callbacksOfCaller() {
        var classLoader = Thread.currentThread().getContextClassLoader();
        return stages -> CALLBACKS.execute(() -> {
            var thread = Thread.currentThread();
            var usual = thread.getContextClassLoader();
            thread.setContextClassLoader(classLoader);
            try {
                stages.run();
            } finally {
                thread.setContextClassLoader(usual);
            }
        });
    }

    private CompletableFuture<List<BatchPublishException.Result>> send(List<OutgoingMessage> messages) {
        var call = new PublishCall(messages, codec);
        try {
            var session = connection.current();
            try (var unsent = session.stamps().begin()) {
                return sendWithinWindow(call, session, unsent);
            }
        } catch (PublishException notSent) {
            throw notSent;
        } catch (RscException | IllegalStateException notConnected) {
            throw new PublishException(notConnected);
        }
    }

    private CompletableFuture<List<BatchPublishException.Result>> sendWithinWindow(
            PublishCall call, Connection.Session session, Stamps.Unsent unsent) {
        var count = call.size();
        var permits = (int) Math.min(call.bytes(), WINDOW_BYTES);
        window.acquireUninterruptibly(permits);
        try {
            return connection.publish(call, session, unsent.stamp()).handle((answer, error) -> {
                window.release(permits);
                if (error != null) {
                    return failAll(count, error.getCause());
                }
                session.stamps().noteFailures(answer.failureCount());
                return answer.results();
            });
        } catch (RuntimeException | Error notSent) {
            window.release(permits);
            throw notSent;
        }
    }

    private static List<BatchPublishException.Result> failAll(int messages, Throwable cause) {
        var failure = cause instanceof PublishException refusal
                ? refusal
                : new IndeterminateException("message may have been published: " + cause.getMessage());
        return Collections.nCopies(messages, new BatchPublishException.Result(null, failure));
    }

    private static Published single(List<BatchPublishException.Result> results) {
        if (results.getFirst().failure() != null) {
            throw results.getFirst().failure();
        }
        return results.getFirst().published();
    }

    private static List<Published> all(List<BatchPublishException.Result> results) {
        var failures = results.stream().map(BatchPublishException.Result::failure).filter(Objects::nonNull).toList();
        if (!failures.isEmpty()) {
            throw new BatchPublishException(results, failures);
        }
        return results.stream().map(BatchPublishException.Result::published).toList();
    }

    /** The options of a producer. */
    public static final class Builder extends ClientBuilder<Builder> {
        private Builder(String stream) {
            super(stream);
        }

        /** Sets how long a message may wait for routing and for Redis to be available. Default: 10 s. */
        public Builder publishTimeout(Duration duration) {
            return setDuration("publishTimeout", duration);
        }

        /** Limits the bytes of a message's field names and values. Default: 512 MiB. */
        public Builder maxMessageSize(long bytes) {
            return setCount("maxMessageSize", bytes);
        }

        /** Sets the timeout of a Redis command. Default: 2 s. */
        public Builder commandTimeout(Duration duration) {
            return setDuration("commandTimeout", duration);
        }

        /** Does not connect. */
        public RscProducer build() {
            return new RscProducer(this);
        }
    }
}
