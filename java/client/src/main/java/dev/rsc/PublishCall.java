package dev.rsc;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;

/** The messages of one {@code publish} frame, and the results in its answer. */
final class PublishCall {
    /** The child's memory for a message, in addition to its content. */
    private static final long MESSAGE_OVERHEAD = 2_048;

    private static final long MAX_BYTES = 1 << 30;
    private static final byte[] DATA = "data".getBytes(UTF_8);
    private static final int RESULT_FAILED = 1;

    /** @param data the encoded payload, or {@code null} */
    private record Encoded(OutgoingMessage message, byte[] data) {}

    /** @param failureCount that of the producer, for {@link Stamps} */
    record Answer(long failureCount, List<BatchPublishException.Result> results) {}

    private final List<Encoded> messages = new ArrayList<>();
    private final byte[] traceparent;
    private final byte[] tracestate;
    /** It starts with the two IDs, the stamp and the number of messages. */
    private long bodyBytes = 4 * Long.BYTES + Integer.BYTES;

    /** @throws InvalidMessageException if a payload cannot be encoded, or the messages do not fit into one call */
    PublishCall(List<OutgoingMessage> outgoing, Codec codec) {
        for (var message : outgoing) {
            var encoded = new Encoded(message, encodePayload(message.payload, codec));
            messages.add(encoded);
            bodyBytes += sizeOf(encoded);
        }
        var traceContext = messages.isEmpty() ? null : messages.getFirst().message().traceContext;
        traceparent = traceContext == null ? null : encodeOptional(traceContext.traceparent());
        tracestate = traceContext == null ? null : encodeOptional(traceContext.tracestate());
        bodyBytes += sizeOf(traceparent) + sizeOf(tracestate);
        if (bytes() > MAX_BYTES) {
            throw new InvalidMessageException(
                    "nothing was published: one call takes 1 GiB or 500,000 messages at most");
        }
        for (var encoded : messages) {
            if (!Objects.equals(encoded.message().traceContext, traceContext)) {
                throw new InvalidMessageException("nothing was published: the messages have different trace contexts");
            }
        }
    }

    private static byte[] encodeOptional(String text) {
        return text == null ? null : text.getBytes(UTF_8);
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

    /** Returns the number of bytes that {@link #write(ByteBuffer, Encoded)} writes. */
    private static long sizeOf(Encoded encoded) {
        long bytes = sizeOf(encoded.message().key) + Integer.BYTES;
        if (encoded.data() != null) {
            bytes += sizeOf(DATA) + sizeOf(encoded.data());
        }
        for (var field : encoded.message().fields.entrySet()) {
            bytes += sizeOf(field.getKey().getBytes(UTF_8)) + sizeOf(field.getValue());
        }
        return bytes;
    }

    private static long sizeOf(byte[] value) {
        return Integer.BYTES + (value == null ? 0L : value.length);
    }

    int size() {
        return messages.size();
    }

    /** Returns about how much memory the child needs for the messages. */
    long bytes() {
        return bodyBytes + MESSAGE_OVERHEAD * messages.size();
    }

    byte[] toFrame(long id, long client, Stamps.Stamp stamp) {
        var frame = Wire.startFrame(Wire.PUBLISH_FRAME, (int) bodyBytes).putLong(id).putLong(client);
        frame.putLong(stamp.seen()).putLong(stamp.seenByAll());
        write(frame, traceparent);
        write(frame, tracestate);
        frame.putInt(messages.size());
        for (var encoded : messages) {
            write(frame, encoded);
        }
        return frame.array();
    }

    private static void write(ByteBuffer frame, Encoded encoded) {
        var fields = encoded.message().fields;
        write(frame, encoded.message().key);
        frame.putInt(fields.size() + (encoded.data() == null ? 0 : 1));
        if (encoded.data() != null) {
            write(frame, DATA);
            write(frame, encoded.data());
        }
        for (var field : fields.entrySet()) {
            write(frame, field.getKey().getBytes(UTF_8));
            write(frame, field.getValue());
        }
    }

    private static void write(ByteBuffer frame, byte[] value) {
        if (value == null) {
            frame.putInt(Wire.ABSENT);
        } else {
            frame.putInt(value.length).put(value);
        }
    }

    /** Reads what follows the ID in a {@code published} frame. */
    static Answer readAnswer(FrameReader frame) throws IOException {
        long failureCount = frame.int64();
        int count = frame.int32();
        var results = new ArrayList<BatchPublishException.Result>(count);
        var streamKeys = new HashMap<Integer, String>();
        for (int index = 0; index < count; index++) {
            results.add(readResult(frame, streamKeys));
        }
        return new Answer(failureCount, results);
    }

    /** @param streamKeys those of the frame's earlier results, by shard */
    private static BatchPublishException.Result readResult(FrameReader frame, Map<Integer, String> streamKeys)
            throws IOException {
        if (frame.int8() == RESULT_FAILED) {
            var failure = (PublishException) Wire.toException(Wire.JSON.readTree(frame.bytes()));
            return new BatchPublishException.Result(null, failure);
        }
        var id = frame.text();
        var shard = frame.int32();
        var streamKey = frame.text();
        if (streamKey != null) {
            streamKeys.put(shard, streamKey);
        }
        var published = new Published(shard, streamKeys.get(shard), id, Wire.entryIdOf(id));
        return new BatchPublishException.Result(published, null);
    }
}
