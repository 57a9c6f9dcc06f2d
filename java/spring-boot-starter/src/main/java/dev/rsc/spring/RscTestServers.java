package dev.rsc.spring;

import dev.rsc.BatchHandler;
import dev.rsc.ClientBuilder;
import dev.rsc.Codec;
import dev.rsc.Message;
import dev.rsc.Repeater;
import dev.rsc.TestDeployment;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.stream.Collectors;

/** The servers of a test with {@link RscTest}. They keep their data for as long as Spring caches the context. */
public final class RscTestServers implements AutoCloseable {
    private static final Duration DEFAULT_TIMEOUT = Duration.ofSeconds(10);

    private final TestDeployment deployment;
    private final Codec codec;
    private final List<Repeater<Object>> repeaters = new CopyOnWriteArrayList<>();
    private volatile boolean repeatsDeliveries;

    RscTestServers(RscProperties properties, Codec codec) {
        this.deployment = TestDeployment.start(properties.programPath(), "");
        this.codec = codec;
    }

    /** Creates a stream that no listener consumes, but that the application publishes to. */
    public void createStream(String stream, String... groups) {
        deployment.createStream(stream, groups);
    }

    /** Sets whether the listeners get a key's latest messages again after each new one. See {@link Repeater}. */
    public void repeatDeliveries(boolean isOn) {
        repeatsDeliveries = isOn;
    }

    /** Like {@link #waitUntilConsumed(String, String, Duration)}, for 10 s. */
    public void waitUntilConsumed(String stream, String group) throws InterruptedException {
        waitUntilConsumed(stream, group, DEFAULT_TIMEOUT);
    }

    /**
     * Waits until the group has acknowledged or dead-lettered every message.
     *
     * @throws AssertionError at the {@code timeout}, or if a listener has failed for a repeated delivery
     */
    public void waitUntilConsumed(String stream, String group, Duration timeout) throws InterruptedException {
        deployment.waitUntilConsumed(stream, group, timeout);
        repeaters.forEach(Repeater::verify);
    }

    /** Returns the group's dead letters, oldest first. */
    public <T> List<Message<T>> deadLetters(String stream, String group, Class<T> payloadType) {
        return deployment.deadLetters(stream, group, payloadType, codec);
    }

    /** Returns the servers, for clients that the test creates itself. */
    public TestDeployment deployment() {
        return deployment;
    }

    @Override
    public void close() {
        deployment.close();
    }

    Servers servers() {
        return new Servers() {
            @Override
            public void connect(ClientBuilder<?> builder) {
                builder.environment(Map.of()).coordinator(deployment.coordinatorUrl()).redis(deployment.redisUrl());
            }

            @Override
            public BatchHandler<Object> intercept(BatchHandler<Object> handler) {
                var repeater = new Repeater<>(handler);
                repeaters.add(repeater);
                return messages -> (repeatsDeliveries ? repeater : handler).handle(messages);
            }

            @Override
            public void prepare(List<Listener> listeners) {
                var groups = Collectors.mapping((Listener listener) -> listener.group, Collectors.toSet());
                listeners.stream()
                        .collect(Collectors.groupingBy(listener -> listener.stream, groups))
                        .forEach((stream, names) -> createStream(stream, names.toArray(String[]::new)));
            }
        };
    }
}
