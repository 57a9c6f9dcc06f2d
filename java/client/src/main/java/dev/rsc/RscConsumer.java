package dev.rsc;

import com.fasterxml.jackson.databind.JsonNode;
import java.lang.reflect.Type;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadFactory;

/**
 * A running consumer in a group. Different keys run concurrently, and each key in order.
 *
 * <pre>{@code
 * var consumer = RscConsumer.builder("order-events", "billing")
 *         .start(Order.class, message -> bill(message.payload()));
 * consumer.awaitTermination();
 * }</pre>
 *
 * <p>It keeps the JVM alive until it has stopped, and outlasts outages of Redis and of the coordinators.
 */
public final class RscConsumer implements AutoCloseable {
    /** The messages that are handled one at a time, in order. */
    public enum Order {
        KEY,
        SHARD
    }

    /** How messages are acknowledged. */
    public enum AckMode {
        /** Keeps them in the stream. */
        XACK,
        /** Deletes them once every group has acknowledged them. */
        XACKDEL,
        /** Like {@link #XACKDEL} if the server supports it. */
        AUTO
    }

    interface CallHandler {
        void handle(Call call) throws Exception;
    }

    /** What a {@link Call} needs of its consumer. */
    record Receiver(
            String stream, String group, boolean isInShardOrder, HandlerThreads<Call> threads, CallHandler handler) {}

    private final Child child;
    private final long id;
    private final CompletableFuture<StopReport> termination = new CompletableFuture<>();
    private final Thread shutdownHook = new Thread(this::close, "rsc-shutdown");
    private boolean isReleased;

    private RscConsumer(Child child) {
        this.child = child;
        this.id = child.nextId();
    }

    public static Builder builder(String stream, String group) {
        return new Builder(stream, group);
    }

    /** Starts a graceful shutdown without waiting for it. A handler may call it. */
    public void stop() {
        child.send("stop", Map.of("client", id));
    }

    /**
     * Waits until the consumer has stopped.
     *
     * @throws RejectedException if the coordinator has rejected it, as for a changed password
     * @throws ChildProcessException if the child process has ended. Start a new consumer, or end the process.
     */
    public StopReport awaitTermination() throws InterruptedException {
        return Wire.awaitInterruptibly(termination);
    }

    /**
     * Stops the consumer, and waits until its handlers have finished or {@code drainTimeout} has passed. In one of its
     * own handlers, it does not wait.
     */
    @Override
    public void close() {
        stop();
        if (!child.isInHandler(id)) {
            // A failure has been logged.
            termination.exceptionally(error -> null).join();
        }
    }

    /** Returns whether the consumer has joined its group and still runs. A later outage does not change that. */
    public Readiness readiness() {
        return termination.isDone() ? new Readiness(false, "the consumer is not running") : child.readiness(id);
    }

    private void join(Map<String, Object> request, Receiver receiver, boolean hasShutdownHook) {
        var stopped = child.consume(id, request, receiver);
        var ready = child.request("ready", Map.of("client", id));
        try {
            Wire.await(CompletableFuture.anyOf(stopped, ready));
            // A consumer that has failed counts as ready, and its own reply has come first.
            if (stopped.isDone()) {
                Wire.await(stopped);
            }
            if (hasShutdownHook) {
                Runtime.getRuntime().addShutdownHook(shutdownHook);
            }
            var owner = new Thread(() -> finish(stopped, receiver), "rsc-consumer-" + receiver.stream());
            owner.setDaemon(false);
            owner.start();
        } catch (RuntimeException | Error error) {
            stop();
            stopped.exceptionally(sameError -> null).join();
            release(receiver);
            throw error;
        }
    }

    /** A restart waits for {@link #termination}, so this must complete it even if the heap is full for a while. */
    private void finish(CompletableFuture<JsonNode> stopped, Receiver receiver) {
        while (!termination.isDone()) {
            try {
                stopped.exceptionally(error -> null).join();
                release(receiver);
                reportEnd(stopped, receiver);
            } catch (OutOfMemoryError error) {
                Child.waitForMemory();
            }
        }
    }

    private void reportEnd(CompletableFuture<JsonNode> stopped, Receiver receiver) {
        try {
            termination.complete(Wire.JSON.convertValue(Wire.await(stopped), StopReport.class));
        } catch (RuntimeException | LinkageError error) {
            termination.completeExceptionally(error);
            Log.LOGGER.error("the consumer has failed stream={} group={}", receiver.stream(), receiver.group(), error);
        }
    }

    private void release(Receiver receiver) {
        receiver.threads().shutdown();
        if (isReleased) {
            return;
        }
        isReleased = true;
        child.release();
        try {
            Runtime.getRuntime().removeShutdownHook(shutdownHook);
        } catch (IllegalStateException shuttingDown) {
            // The hook is waiting for this consumer.
        }
    }

    /** The options of a consumer. */
    public static final class Builder extends ClientBuilder<Builder> {
        private final String group;
        private boolean isInShardOrder;
        private boolean hasShutdownHook = true;
        private ThreadFactory threadFactory;

        private Builder(String stream, String group) {
            super(stream);
            this.group = Objects.requireNonNull(group, "group");
        }

        /** Sets how many handler calls run at once, up to 1000. Default: 16, or 1 for batches of any keys. */
        public Builder concurrency(int handlers) {
            return setCount("concurrency", handlers);
        }

        /**
         * Dead-letters a message once it has been failing for this long. Default: no limit.
         *
         * <p>It gives up order, so leave it unset if you build state from a key's history.
         */
        public Builder retryFor(Duration duration) {
            return setDuration("retryFor", duration);
        }

        /** Dead-letters a message after this many failures. Prefer {@link #retryFor}. */
        public Builder maxDeliveries(long deliveries) {
            return setCount("maxDeliveries", deliveries);
        }

        /** Sets the time after which a handler has failed and is interrupted. Default: 5 min. */
        public Builder handlerTimeout(Duration duration) {
            return setDuration("handlerTimeout", duration);
        }

        /** Sets the first delay after a failure, which doubles with each attempt. Default: 250 ms. */
        public Builder retryDelay(Duration duration) {
            return setDuration("retryDelay", duration);
        }

        /** Sets the longest delay after a failure. Default: 30 s. */
        public Builder maxRetryDelay(Duration duration) {
            return setDuration("maxRetryDelay", duration);
        }

        /**
         * Sets how long handlers may run once the consumer is stopping. Give the process 10 s more to exit. Default:
         * 20 s, or {@code handlerTimeout} with {@code handoffWait}.
         */
        public Builder drainTimeout(Duration duration) {
            return setDuration("drainTimeout", duration);
        }

        /** Sets how long a shard that moves waits for running handlers. After that, only their own keys wait. */
        public Builder handoffWait(Duration duration) {
            return setDuration("handoffWait", duration);
        }

        /**
         * Sets whether other consumers take over as soon as this process ends. Turn it off if a handler's work can
         * outlive the process. They then wait until it times out (15 s). Default: on.
         */
        public Builder will(boolean isOn) {
            return set("will", isOn);
        }

        /** Default: {@link Order#KEY}. */
        public Builder order(Order order) {
            isInShardOrder = order == Order.SHARD;
            return set("order", order.name().toLowerCase(Locale.ROOT));
        }

        /** Names the field with the key of messages that other producers, such as Debezium, have written. */
        public Builder keyField(String name) {
            return set("keyField", name);
        }

        /**
         * Sets the text that ends the tenant's name in a key, such as {@code ":"} for {@code acme:order-7}. One
         * tenant's flood then delays only that tenant, and gets about three quarters of the handlers.
         */
        public Builder tenantSeparator(String separator) {
            return set("tenantSeparator", separator);
        }

        /** Sets an ID that is unique among running consumers. Default: the host name and a random suffix. */
        public Builder memberId(String id) {
            return set("memberId", id);
        }

        /** Default: {@link AckMode#XACK}. */
        public Builder ackMode(AckMode mode) {
            return set("ackMode", mode.name().toLowerCase(Locale.ROOT));
        }

        /** Limits the buffered messages per shard. Default: 128, growing to 10000. */
        public Builder readAhead(int messages) {
            return setCount("readAhead", messages);
        }

        /** Limits the child process's memory for messages. Default: 64 MiB. */
        public Builder maxBufferBytes(long bytes) {
            return setCount("maxBufferBytes", bytes);
        }

        /** Limits the connections to each Redis node. A cluster needs one per shard. Default: 512. */
        public Builder maxConnections(int connections) {
            return setCount("maxConnections", connections);
        }

        /** Sets the time after which slow or failing work is reported. Default: 30 s. */
        public Builder stalledAfter(Duration duration) {
            return setDuration("stalledAfter", duration);
        }

        /** Sets the timeout of a Redis command. Default: 2 s. */
        public Builder commandTimeout(Duration duration) {
            return setDuration("commandTimeout", duration);
        }

        /**
         * Sets the source of the handlers' threads. Default: platform threads. Each thread that starts must run its
         * task, because no further one is started until then. A factory that throws or returns {@code null} ends the
         * child process, which stops all consumers that share it. Use {@code concurrency} to limit the threads.
         *
         * <p><b>Avoid virtual threads for a handler that computes.</b> The JVM does not preempt them, and during a
         * backlog each runs one call after another. The application's other virtual threads, such as those of HTTP
         * requests and liveness probes, can then wait for many seconds.
         */
        public Builder threadFactory(ThreadFactory factory) {
            threadFactory = factory;
            return this;
        }

        /** Sets whether the JVM's shutdown, as after SIGTERM, closes the consumer. Default: on. */
        public Builder shutdownHook(boolean isOn) {
            hasShutdownHook = isOn;
            return this;
        }

        /**
         * Joins the group, and then calls {@code handler} for each message until the consumer is stopped.
         *
         * @throws ConfigException for an invalid option
         * @throws StartException if the consumer is not ready after 10 s
         * @throws RejectedException if the coordinator rejects it
         * @throws ChildProcessException if the {@code rsc} program cannot run
         */
        public <T> RscConsumer start(Class<T> payloadType, MessageHandler<T> handler) {
            return start((Type) payloadType, handler);
        }

        /** Like {@link #start(Class, MessageHandler)}, for a generic payload type. */
        public <T> RscConsumer start(Type payloadType, MessageHandler<T> handler) {
            Objects.requireNonNull(handler, "handler");
            return this.<T>join(payloadType, null, messages -> handler.handle(messages.getFirst()));
        }

        /** Like {@link #start(Class, MessageHandler)}, but passes several available messages to each call. */
        public <T> RscConsumer startBatches(Class<T> payloadType, Batches batches, BatchHandler<T> handler) {
            return startBatches((Type) payloadType, batches, handler);
        }

        /** Like {@link #startBatches(Class, Batches, BatchHandler)}, for a generic payload type. */
        public <T> RscConsumer startBatches(Type payloadType, Batches batches, BatchHandler<T> handler) {
            if (batches.perKey() && isInShardOrder) {
                throw new ConfigException("batches per key cannot be combined with shard order");
            }
            return join(payloadType, batches, Objects.requireNonNull(handler, "handler"));
        }

        private <T> RscConsumer join(Type payloadType, Batches batches, BatchHandler<T> handler) {
            var payloads = codec;
            CallHandler decoding = call -> {
                var messages = new ArrayList<Message<T>>(call.deliveries.size());
                for (var delivery : call.deliveries) {
                    messages.add(new Message<>(delivery, payloads, payloadType, call::cancellation));
                }
                handler.handle(messages);
            };
            var settings = settings();
            var request = new HashMap<String, Object>(Map.of("group", group, "settings", settings.encode()));
            request.put("batches", batches);
            var threads = new HandlerThreads<Call>(stream, threadFactory, Call::fail);
            var consumer = new RscConsumer(Child.acquire(settings.program()));
            consumer.join(request, new Receiver(stream, group, isInShardOrder, threads, decoding), hasShutdownHook);
            return consumer;
        }
    }
}
