package dev.rsc.spring;

import dev.rsc.ConfigException;
import dev.rsc.InvalidMessageException;
import dev.rsc.OutgoingMessage;
import dev.rsc.PublishException;
import dev.rsc.Published;
import dev.rsc.RscGroup;
import dev.rsc.RscProducer;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;

/**
 * Publishes to any stream, and gives access to the keys of a group. A failed publish is a {@link PublishException}.
 *
 * <p>A publish joins no transaction: the message is stored even if the surrounding transaction rolls back.
 */
public class RscTemplate implements AutoCloseable {
    private final Clients clients;
    private final Map<String, RscProducer> producers = new ConcurrentHashMap<>();
    private final Map<List<String>, RscGroup> groups = new ConcurrentHashMap<>();
    private final PublishFailureLog failures = new PublishFailureLog();
    private volatile boolean isClosed;

    RscTemplate(Clients clients) {
        this.clients = clients;
    }

    /** Publishes one message, and waits until Redis has it. Messages with the same key stay in order. */
    public Published publish(String stream, String key, Object payload) {
        return publish(stream, OutgoingMessage.of(key, payload));
    }

    /** Like {@link #publish(String, String, Object)}, with raw fields. */
    public Published publish(String stream, OutgoingMessage message) {
        return observe(stream, publish -> producer(stream).publish(publish.traced(message)));
    }

    /** Like {@link #publish(String, String, Object)}, but returns a future. A failure is also logged. */
    public CompletableFuture<Published> publishAsync(String stream, String key, Object payload) {
        var publish = Observations.startPublish(stream, clients.observations());
        var reported = send(stream, key, payload, publish).whenComplete((published, error) -> {
            publish.end(error);
            if (error != null) {
                failures.add(String.valueOf(stream), error);
            }
        });
        // A stage does not run if its own future is cancelled or has timed out.
        return reported.copy();
    }

    /** Publishes several messages, keeping the order of each key. It is not atomic. */
    public List<Published> publishBatch(String stream, List<OutgoingMessage> messages) {
        return observe(stream, publish ->
                producer(stream).publishBatch(messages.stream().map(publish::traced).toList()));
    }

    /** Returns the client for the keys of a group. The template closes it. */
    public RscGroup group(String stream, String group) {
        checkOpen();
        return groups.computeIfAbsent(
                List.of(stream, group), names -> clients.configure(RscGroup.builder(stream, group)).build());
    }

    /** Waits for the pending messages. */
    @Override
    public void close() {
        isClosed = true;
        producers.values().forEach(RscProducer::close);
        groups.values().forEach(RscGroup::close);
        failures.flush();
    }

    private CompletableFuture<Published> send(String stream, String key, Object payload, Observations.Publish publish) {
        try {
            return producer(stream).publishAsync(publish.traced(OutgoingMessage.of(key, payload)));
        } catch (PublishException error) {
            return CompletableFuture.failedFuture(error);
        }
    }

    private <T> T observe(String stream, Function<Observations.Publish, T> call) {
        var publish = Observations.startPublish(stream, clients.observations());
        try {
            var result = call.apply(publish);
            publish.end(null);
            return result;
        } catch (RuntimeException | Error error) {
            publish.end(error);
            throw error;
        }
    }

    private RscProducer producer(String stream) {
        if (stream == null) {
            throw new InvalidMessageException("nothing was published: a stream is required");
        }
        try {
            checkOpen();
            return producers.computeIfAbsent(stream, clients::producer);
        } catch (ConfigException | IllegalStateException error) {
            throw new PublishException(error);
        }
    }

    private void checkOpen() {
        if (isClosed) {
            throw new IllegalStateException("the template is closed");
        }
    }
}
