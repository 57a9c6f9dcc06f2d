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
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;

/** The JSON lines that this process and its child exchange ({@code docs/internals/child-process.md}). */
final class Wire {
    /** The child limits the length of a line, and a message's field can take nearly all of it. */
    private static final StreamReadConstraints NO_LIMITS = StreamReadConstraints.builder()
            .maxStringLength(Integer.MAX_VALUE)
            .maxNameLength(Integer.MAX_VALUE)
            .build();

    static final ObjectMapper JSON = JsonMapper.builder(
                    JsonFactory.builder().streamReadConstraints(NO_LIMITS).build())
            .addModule(new JavaTimeModule())
            .disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES)
            .build();

    /** A line from the child. Its {@code type} decides which of the other components it has. */
    record Event(
            String type,
            long id,
            JsonNode value,
            JsonNode failure,
            long call,
            long client,
            List<Delivery> deliveries,
            Long startBy,
            String cause) {}

    record Delivery(Entry message, String lastError, String traceparent, String tracestate) {}

    /** A message. Its key and its fields are text if they are valid UTF-8. */
    record Entry(
            String id,
            String entryId,
            String key,
            byte[] keyBase64,
            int shard,
            long deliveries,
            Long fencingToken,
            Map<String, String> fields,
            Map<String, byte[]> binaryFields) {}

    /** A key or a field on its way to the child. */
    record Bytes(byte[] base64) {}

    private Wire() {}

    /** Half of a surrogate pair becomes a question mark, because the child could not parse the line. */
    static byte[] encode(String type, Map<String, ?> body) {
        try {
            return (JSON.writeValueAsString(Map.of(type, body)) + "\n").getBytes(UTF_8);
        } catch (JsonProcessingException error) {
            throw new UncheckedIOException(error);
        }
    }

    /** Encodes a key or a field. Replacing a character would make different keys equal. */
    static byte[] utf8(String text) {
        if (!UTF_8.newEncoder().canEncode(text)) {
            throw new InvalidMessageException("a key or field is not valid Unicode");
        }
        return text.getBytes(UTF_8);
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
