package dev.rsc;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.reflect.Type;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.OptionalLong;
import java.util.TreeMap;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Supplier;

/**
 * A message that a handler receives. It belongs to the handler's thread, apart from {@link #isCancelled}.
 *
 * @param <T> the type of its payload
 */
public final class Message<T> {
    private static final String DATA = "data";
    /** Gives each test message a new ID, because an idempotent handler would skip a second one with the same. */
    private static final AtomicLong NEXT_SEQUENCE = new AtomicLong();

    private final Wire.Delivery delivery;
    private final Wire.Entry entry;
    private final Codec codec;
    private final Type type;
    private final Supplier<Cancellation> cancellation;
    private T payload;

    Message(Wire.Delivery delivery, Codec codec, Type type, Supplier<Cancellation> cancellation) {
        this.delivery = delivery;
        this.entry = delivery.message();
        this.codec = codec;
        this.type = type;
        this.cancellation = cancellation;
    }

    /** Creates a message for a unit test of a handler. It needs no server, and has a new ID and no fields. */
    public static <T> Message<T> of(String key, T payload) {
        var entryId = System.currentTimeMillis() + "-" + NEXT_SEQUENCE.getAndIncrement();
        var entry = new Wire.Entry(entryId + "@0", entryId, key, null, 0, 1, 1L, Map.of(), Map.of());
        var delivery = new Wire.Delivery(entry, null, null, null);
        var message = new Message<T>(delivery, JsonCodec.DEFAULT, payload.getClass(), () -> null);
        message.payload = payload;
        return message;
    }

    /** Converts a reply that lists dead letters. */
    static <T> List<Message<T>> listOf(JsonNode deliveries, Codec codec, Class<T> type) {
        try (var json = deliveries.traverse()) {
            json.nextToken();
            return Wire.Delivery.readList(json).stream()
                    .map(delivery -> new Message<T>(delivery, codec, type, () -> null))
                    .toList();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    /** Returns the key as UTF-8 text. It is empty if the message has none. */
    public String key() {
        return entry.key() != null ? entry.key() : keyBytes().map(bytes -> new String(bytes, UTF_8)).orElse("");
    }

    /** Returns the exact key. */
    public Optional<byte[]> keyBytes() {
        if (entry.key() != null) {
            return Optional.of(entry.key().getBytes(UTF_8));
        }
        return Optional.ofNullable(entry.keyBase64()).map(byte[]::clone);
    }

    /**
     * Returns the decoded field {@code data}.
     *
     * @throws DecodeException if the field is missing, or the codec rejects it
     */
    @SuppressWarnings("unchecked")
    public T payload() {
        if (payload != null) {
            return payload;
        }
        var text = entry.fields().get(DATA);
        var data = text != null ? text.getBytes(UTF_8) : entry.binaryFields().get(DATA);
        if (data == null) {
            throw fieldError(DATA, "is missing");
        }
        try {
            payload = (T) (type == byte[].class ? data.clone() : codec.decode(data, type));
            return payload;
        } catch (IOException | RuntimeException error) {
            var reason = error instanceof DecodeException ? error.getMessage() : error.getClass().getSimpleName();
            var failure = fieldError(DATA, "cannot be decoded as " + type.getTypeName() + ": " + reason);
            failure.initCause(decisionIn(error));
            throw failure;
        }
    }

    /** Returns the exception that decides what becomes of the message, without causes that may quote the data. */
    private static RuntimeException decisionIn(Exception error) {
        DeclinedException declined = null;
        for (var link : Call.chainOf(error)) {
            if (link instanceof PermanentException) {
                return new PermanentException(link.getMessage());
            }
            if (link instanceof DeclinedException found) {
                declined = found;
            }
        }
        return declined;
    }

    /** Returns all raw fields, including {@code data}. */
    public Map<String, byte[]> fields() {
        var fields = new TreeMap<String, byte[]>();
        entry.fields().forEach((name, text) -> fields.put(name, text.getBytes(UTF_8)));
        entry.binaryFields().forEach((name, bytes) -> fields.put(name, bytes.clone()));
        return fields;
    }

    /**
     * Returns a field as text.
     *
     * @throws DecodeException if it is missing or is not UTF-8
     */
    public String text(String name) {
        var text = entry.fields().get(name);
        if (text == null) {
            throw fieldError(name, entry.binaryFields().containsKey(name) ? "is not UTF-8" : "is missing");
        }
        return text;
    }

    /**
     * Returns the ID that identifies the message in its stream: the entry ID and the shard, as in
     * {@code 1796000000000-0@3}. A retry or a replay keeps it. A second publish or a redrive gets a new one.
     */
    public String id() {
        return entry.id();
    }

    /** Returns the ID that Redis and the log use, such as {@code 1796000000000-0}. Other shards can have it too. */
    public String entryId() {
        return entry.entryId();
    }

    public int shard() {
        return entry.shard();
    }

    /** Returns when Redis stored the message. A redriven message has the time of its redrive. */
    public Instant publishedAt() {
        return Instant.ofEpochMilli(Long.parseUnsignedLong(entryId().substring(0, entryId().indexOf('-'))));
    }

    /** Returns the number of deliveries, including this one. */
    public long deliveryCount() {
        return entry.deliveries();
    }

    /** Returns a number that is higher than that of any former owner of the key. A dead letter has none. */
    public OptionalLong fencingToken() {
        return entry.fencingToken() == null ? OptionalLong.empty() : OptionalLong.of(entry.fencingToken());
    }

    /** Returns the error of the previous attempt. */
    public Optional<String> lastError() {
        return Optional.ofNullable(delivery.lastError());
    }

    /** Returns the trace context of the publish. */
    public Optional<TraceContext> traceContext() {
        return Optional.ofNullable(delivery.traceparent())
                .map(parent -> new TraceContext(parent, delivery.tracestate()));
    }

    /** Returns whether the handler should stop. Its thread has been interrupted, and its key waits until it returns. */
    public boolean isCancelled() {
        return cancellation.get() != null;
    }

    /** Returns why the handler should stop. */
    public Optional<Cancellation> cancellation() {
        return Optional.ofNullable(cancellation.get());
    }

    /** Returns this message as a further delivery within the call of {@code current}, with a payload of its own. */
    Message<T> redelivered(Message<T> current) {
        var again = new Wire.Entry(
                id(),
                entryId(),
                entry.key(),
                entry.keyBase64(),
                shard(),
                deliveryCount() + 1,
                entry.fencingToken(),
                entry.fields(),
                entry.binaryFields());
        var repeated = new Wire.Delivery(again, null, delivery.traceparent(), delivery.tracestate());
        return new Message<>(repeated, codec, type, current.cancellation);
    }

    private DecodeException fieldError(String name, String problem) {
        return new DecodeException("the field \"%s\" of message %s %s".formatted(name, id(), problem));
    }

    /** Leaves out the key and the content, which may be personal data. */
    @Override
    public String toString() {
        return "Message[id=" + id() + "]";
    }
}
