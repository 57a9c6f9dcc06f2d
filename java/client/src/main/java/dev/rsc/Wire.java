package dev.rsc;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.core.JsonFactory;
import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.core.StreamReadConstraints;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.json.JsonMapper;
import com.fasterxml.jackson.datatype.jsr310.JavaTimeModule;
import java.io.UncheckedIOException;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;

/** The frames that this process and its child exchange ({@code docs/internals/child-process.md}). */
final class Wire {
    static final byte JSON_FRAME = 0;
    static final byte CALL_FRAME = 1;
    static final byte DONE_FRAME = 2;
    static final byte PUBLISH_FRAME = 3;
    static final byte PUBLISHED_FRAME = 4;
    static final byte DEAD_LETTERS_FRAME = 5;

    static final int HEADER_BYTES = 5;
    /** The length that stands for a missing value. */
    static final int ABSENT = -1;

    /** The child limits the length of a frame, and the metrics can take nearly all of it. */
    private static final StreamReadConstraints NO_LIMITS =
            StreamReadConstraints.builder().maxStringLength(Integer.MAX_VALUE).build();

    static final ObjectMapper JSON = JsonMapper.builder(
                    JsonFactory.builder().streamReadConstraints(NO_LIMITS).build())
            .addModule(new JavaTimeModule())
            .disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES)
            .build();

    /** A key on its way to the child. */
    record Bytes(byte[] base64) {}

    private Wire() {}

    /** Returns the line that precedes the frames. */
    static byte[] greeting(Map<String, ?> hello) {
        return (toJson("hello", hello) + "\n").getBytes(UTF_8);
    }

    /** Half of a surrogate pair becomes a question mark, because the child could not parse it. */
    static byte[] jsonFrame(String type, Map<String, ?> body) {
        var json = toJson(type, body).getBytes(UTF_8);
        return startFrame(JSON_FRAME, json.length).put(json).array();
    }

    private static String toJson(String type, Map<String, ?> body) {
        try {
            return JSON.writeValueAsString(Map.of(type, body));
        } catch (JsonProcessingException error) {
            throw new UncheckedIOException(error);
        }
    }

    /** Returns a frame that has its header, and room for its body. */
    static ByteBuffer startFrame(byte kind, int bodyBytes) {
        return ByteBuffer.allocate(HEADER_BYTES + bodyBytes).order(ByteOrder.LITTLE_ENDIAN).putInt(bodyBytes).put(kind);
    }

    /** Returns the frame that ends a successful call. A {@code ByteBuffer} would be slow in a new JVM. */
    static byte[] doneFrame(long call) {
        var frame = new byte[HEADER_BYTES + Long.BYTES];
        frame[0] = Long.BYTES;
        frame[Integer.BYTES] = DONE_FRAME;
        for (int index = 0; index < Long.BYTES; index++) {
            frame[HEADER_BYTES + index] = (byte) (call >>> index * Byte.SIZE);
        }
        return frame;
    }

    static String entryIdOf(String messageId) {
        return messageId.substring(0, messageId.indexOf('@'));
    }

    /** Encodes a key or a field. Replacing a character would make different keys equal. */
    static byte[] utf8(String text) {
        var bytes = text.getBytes(UTF_8);
        if (!new String(bytes, UTF_8).equals(text)) {
            throw new InvalidMessageException("a key or field is not valid Unicode");
        }
        return bytes;
    }

    static RscException toException(JsonNode failure) {
        var message = failure.path("message").asText();
        var isRetryable = failure.path("isRetryable").asBoolean();
        return switch (failure.path("class").asText()) {
            case "ConfigError" -> new ConfigException(message);
            case "StartError" -> new StartException(message);
            case "RejectedError" -> new RejectedException(message);
            case "AuthenticationError" -> new AuthenticationException(message);
            case "CoordinatorError" -> new CoordinatorException(message);
            case "SidecarError" -> new ChildProcessException(message, null);
            case "IndeterminateError" -> new IndeterminateException(message);
            case "UnavailableError" -> new UnavailableException(message, isRetryable);
            case "RoutingError" -> new RoutingException(message, isRetryable);
            case "OutOfMemoryError" -> new RedisFullException(message, isRetryable);
            case "InvalidMessageError" -> new InvalidMessageException(message);
            case "PublishError", "ProducerClosedError" -> new PublishException(message, isRetryable);
            default -> new RscException(message);
        };
    }

    static <T> T awaitInterruptibly(CompletableFuture<T> result) throws InterruptedException {
        try {
            return result.get();
        } catch (ExecutionException failed) {
            return await(result);
        }
    }

    /** Waits for a result. An interrupt does not end the wait, and stays set. */
    static <T> T await(CompletableFuture<T> result) {
        try {
            return result.join();
        } catch (CompletionException wrapper) {
            if (wrapper.getCause() instanceof RscException error) {
                // Its own stack is that of a thread of this library.
                error.fillInStackTrace();
                throw error;
            }
            throw wrapper;
        }
    }
}
