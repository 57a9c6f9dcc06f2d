package dev.rsc;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.lang.reflect.Type;
import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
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

    private final Delivery delivery;
    private final Codec codec;
    private final Type type;
    private final Supplier<Cancellation> cancellation;
    private T payload;

    Message(Delivery delivery, Codec codec, Type type, Supplier<Cancellation> cancellation) {
        this.delivery = delivery;
        this.codec = codec;
        this.type = type;
        this.cancellation = cancellation;
    }

    /** Creates a message for a unit test of a handler. It needs no server, and has a new ID and no fields. */
    public static <T> Message<T> of(String key, T payload) {
        var entryId = System.currentTimeMillis() + "-" + NEXT_SEQUENCE.getAndIncrement();
        var keyBytes = key == null ? null : key.getBytes(UTF_8);
        var delivery = new Delivery(entryId + "@0", 0, 1, 1, keyBytes, null, null, null, Map.of());
        var message = new Message<T>(delivery, JsonCodec.DEFAULT, payload.getClass(), () -> null);
        message.payload = payload;
        return message;
    }

    /** Converts an answer that lists dead letters. */
    static <T> List<Message<T>> listOf(List<Delivery> deliveries, Codec codec, Class<T> type) {
        return deliveries.stream()
                .map(delivery -> new Message<T>(delivery, codec, type, () -> null))
                .toList();
    }

    /** Returns the key as UTF-8 text. It is empty if the message has none. */
    public String key() {
        return delivery.key() == null ? "" : new String(delivery.key(), UTF_8);
    }

    /** Returns the exact key. */
    public Optional<byte[]> keyBytes() {
        return Optional.ofNullable(delivery.key()).map(byte[]::clone);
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
        // The codec or the handler may change it.
        var data = field(DATA).clone();
        try {
            payload = (T) (type == byte[].class ? data : codec.decode(data, type));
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
        delivery.fields().forEach((name, bytes) -> fields.put(name, bytes.clone()));
        return fields;
    }

    /**
     * Returns a field as text.
     *
     * @throws DecodeException if it is missing or is not UTF-8
     */
    public String text(String name) {
        try {
            return UTF_8.newDecoder().decode(ByteBuffer.wrap(field(name))).toString();
        } catch (CharacterCodingException binary) {
            throw fieldError(name, "is not UTF-8");
        }
    }

    private byte[] field(String name) {
        var value = delivery.fields().get(name);
        if (value == null) {
            throw fieldError(name, "is missing");
        }
        return value;
    }

    /**
     * Returns the ID that identifies the message in its stream: the entry ID and the shard, as in
     * {@code 1796000000000-0@3}. A retry or a replay keeps it. A second publish or a redrive gets a new one.
     */
    public String id() {
        return delivery.id();
    }

    /** Returns the ID that Redis and the log use, such as {@code 1796000000000-0}. Other shards can have it too. */
    public String entryId() {
        return delivery.entryId();
    }

    public int shard() {
        return delivery.shard();
    }

    /** Returns when Redis stored the message. A redriven message has the time of its redrive. */
    public Instant publishedAt() {
        return Instant.ofEpochMilli(Long.parseUnsignedLong(entryId().substring(0, entryId().indexOf('-'))));
    }

    /** Returns the number of deliveries, including this one. */
    public long deliveryCount() {
        return delivery.deliveryCount();
    }

    /** Returns a number that is higher than that of any former owner of the key. A dead letter has none. */
    public OptionalLong fencingToken() {
        return delivery.fencingToken() < 0 ? OptionalLong.empty() : OptionalLong.of(delivery.fencingToken());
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
        return new Message<>(delivery.repeated(), codec, type, current.cancellation);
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
