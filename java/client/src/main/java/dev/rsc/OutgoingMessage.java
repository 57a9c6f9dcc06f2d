package dev.rsc;

import java.util.LinkedHashMap;
import java.util.Map;

/** A message to publish. It needs a payload, fields or both. Each method returns a changed copy. */
public final class OutgoingMessage {
    final byte[] key;
    final Object payload;
    final Map<String, byte[]> fields;
    final TraceContext traceContext;

    private OutgoingMessage(byte[] key, Object payload, Map<String, byte[]> fields, TraceContext traceContext) {
        this.key = key;
        this.payload = payload;
        this.fields = fields;
        this.traceContext = traceContext;
    }

    /**
     * @param key messages with the same key stay in order
     * @param payload is encoded into the field {@code data}, which is left out if it is {@code null}. A {@code byte[]}
     *     is stored as it is.
     * @throws InvalidMessageException if the key is {@code null}
     */
    public static OutgoingMessage of(String key, Object payload) {
        return of(key == null ? null : Wire.utf8(key), payload);
    }

    /** Like {@link #of(String, Object)}, with a binary key. */
    public static OutgoingMessage of(byte[] key, Object payload) {
        if (key == null) {
            throw new InvalidMessageException(
                    "nothing was published: a key is required; if the order does not matter, use a random one");
        }
        return new OutgoingMessage(key.clone(), payload, Map.of(), null);
    }

    /** Adds a raw field, which is stored as UTF-8. */
    public OutgoingMessage withField(String name, String value) {
        return withField(name, Wire.utf8(value));
    }

    /** Adds a raw field. */
    public OutgoingMessage withField(String name, byte[] value) {
        if (payload != null && name.equals("data")) {
            throw new InvalidMessageException("pass either a payload or a field named \"data\", not both");
        }
        // The frame to the child would have a question mark in place of half a surrogate pair.
        Wire.utf8(name);
        var changed = new LinkedHashMap<>(fields);
        changed.put(name, value.clone());
        return new OutgoingMessage(key, payload, changed, traceContext);
    }

    /** Sets the trace that the handler continues. All messages of a batch need the same one. */
    public OutgoingMessage withTraceContext(TraceContext context) {
        return new OutgoingMessage(key, payload, fields, context);
    }
}
