package dev.rsc;

import static java.nio.charset.StandardCharsets.US_ASCII;

import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.databind.JsonSerializable;
import com.fasterxml.jackson.databind.SerializerProvider;
import com.fasterxml.jackson.databind.jsontype.TypeSerializer;
import java.io.IOException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;

/**
 * The messages of one {@code publish} request, and the results in its reply.
 *
 * <p>It writes and reads them token by token, because a map or a tree for each message would limit a batch's rate.
 */
final class PublishCall extends JsonSerializable.Base {
    /** The child's memory for a message, in addition to its content. */
    private static final int MESSAGE_OVERHEAD = 2_048;

    private static final long MAX_BYTES = 1 << 30;
    private static final String DATA = "data";

    /** @param data the encoded payload, or {@code null} */
    private record Encoded(OutgoingMessage message, byte[] data) {}

    private final List<Encoded> messages = new ArrayList<>();
    private final TraceContext traceContext;
    private long bytes;

    /** @throws InvalidMessageException if a payload cannot be encoded, or the messages do not fit into one call */
    PublishCall(List<OutgoingMessage> outgoing, Codec codec) {
        for (var message : outgoing) {
            var encoded = new Encoded(message, encodePayload(message.payload, codec));
            messages.add(encoded);
            bytes += bytesOf(encoded);
        }
        if (bytes > MAX_BYTES) {
            throw new InvalidMessageException(
                    "nothing was published: one call takes 1 GiB or 500,000 messages at most");
        }
        traceContext = messages.isEmpty() ? null : messages.get(0).message().traceContext;
        for (var encoded : messages) {
            if (!Objects.equals(encoded.message().traceContext, traceContext)) {
                throw new InvalidMessageException("nothing was published: the messages have different trace contexts");
            }
        }
    }

    private static byte[] encodePayload(Object payload, Codec codec) {
        if (payload == null || payload instanceof byte[]) {
            return (byte[]) payload;
        }
        // Jackson would store its getters, such as `done`, in place of its result.
        if (payload instanceof Future || payload instanceof CompletionStage) {
            throw new InvalidMessageException("nothing was published: the payload is a future; publish its result");
        }
        try {
            return Objects.requireNonNull(codec.encode(payload));
        } catch (IOException | RuntimeException error) {
            // The codec's own text may quote the payload.
            var reason = error instanceof ConfigException ? error.getMessage() : error.getClass().getSimpleName();
            var invalid = new InvalidMessageException("nothing was published: failed to encode a payload of %s: %s"
                    .formatted(payload.getClass(), reason));
            invalid.initCause(error);
            throw invalid;
        }
    }

    private static long bytesOf(Encoded encoded) {
        long bytes = MESSAGE_OVERHEAD + (long) encoded.message().key.length;
        if (encoded.data() != null) {
            bytes += DATA.length() + (long) encoded.data().length;
        }
        for (var field : encoded.message().fields.entrySet()) {
            bytes += field.getKey().length() + (long) field.getValue().length;
        }
        return bytes;
    }

    int size() {
        return messages.size();
    }

    /** Returns about how much memory the child needs for the messages. */
    long bytes() {
        return bytes;
    }

    /** Returns the body of the request. */
    Map<String, Object> body() {
        var body = new HashMap<String, Object>();
        body.put("messages", this);
        if (traceContext != null) {
            body.put("traceparent", traceContext.traceparent());
            body.put("tracestate", traceContext.tracestate());
        }
        return body;
    }

    @Override
    public void serialize(JsonGenerator json, SerializerProvider provider) throws IOException {
        json.writeStartArray();
        for (var encoded : messages) {
            writeMessage(json, encoded);
        }
        json.writeEndArray();
    }

    @Override
    public void serializeWithType(JsonGenerator json, SerializerProvider provider, TypeSerializer types)
            throws IOException {
        serialize(json, provider);
    }

    private static void writeMessage(JsonGenerator json, Encoded encoded) throws IOException {
        json.writeStartObject();
        json.writeFieldName("key");
        writeBytes(json, encoded.message().key);
        json.writeArrayFieldStart("fields");
        if (encoded.data() != null) {
            writeField(json, DATA, encoded.data());
        }
        for (var field : encoded.message().fields.entrySet()) {
            writeField(json, field.getKey(), field.getValue());
        }
        json.writeEndArray();
        json.writeEndObject();
    }

    private static void writeField(JsonGenerator json, String name, byte[] value) throws IOException {
        json.writeStartArray();
        json.writeString(name);
        writeBytes(json, value);
        json.writeEndArray();
    }

    /** The child reads text faster than base64. */
    private static void writeBytes(JsonGenerator json, byte[] value) throws IOException {
        if (isPrintableAscii(value)) {
            json.writeString(new String(value, US_ASCII));
            return;
        }
        json.writeStartObject();
        json.writeBinaryField("base64", value);
        json.writeEndObject();
    }

    /** Other bytes may be invalid UTF-8, or take six characters each in JSON. */
    private static boolean isPrintableAscii(byte[] value) {
        for (var character : value) {
            if (character < ' ' || character > '~') {
                return false;
            }
        }
        return true;
    }

    /** Reads the value of the reply, which has a result for each message. */
    static List<BatchPublishException.Result> readResults(JsonParser json) throws IOException {
        var results = new ArrayList<BatchPublishException.Result>();
        while (json.nextToken() == JsonToken.START_OBJECT) {
            results.add(readResult(json));
        }
        return results;
    }

    /** A result has the fields of either a {@link Published} or a failure. */
    private static BatchPublishException.Result readResult(JsonParser json) throws IOException {
        int shard = 0;
        String streamKey = null;
        String id = null;
        String entryId = null;
        String errorClass = null;
        String message = null;
        boolean isRetryable = false;
        while (Wire.nextField(json)) {
            switch (json.currentName()) {
                case "shard" -> shard = json.getIntValue();
                case "streamKey" -> streamKey = json.getText();
                case "id" -> id = json.getText();
                case "entryId" -> entryId = json.getText();
                case "class" -> errorClass = json.getText();
                case "message" -> message = json.getText();
                case "isRetryable" -> isRetryable = json.getBooleanValue();
                default -> json.skipChildren();
            }
        }
        if (errorClass != null) {
            var failure = (PublishException) Wire.toException(errorClass, message, isRetryable);
            return new BatchPublishException.Result(null, failure);
        }
        return new BatchPublishException.Result(new Published(shard, streamKey, id, entryId), null);
    }
}
