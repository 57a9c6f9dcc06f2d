package dev.rsc;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.core.JsonFactory;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.core.StreamReadConstraints;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.json.JsonMapper;
import com.fasterxml.jackson.databind.util.TokenBuffer;
import com.fasterxml.jackson.datatype.jsr310.JavaTimeModule;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;

/**
 * The JSON lines that this process and its child exchange ({@code docs/internals/child-process.md}).
 *
 * <p>What is sent for each message bypasses Jackson's data binding, which is slow until the JVM has compiled it.
 */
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

    /** Reads one value. It finds the parser on the value's first token, and leaves it on the last. */
    interface ValueReader<T> {
        T read(JsonParser json) throws IOException;
    }

    /** A line from the child. Its {@code type} decides which of the other components it has. */
    record Event(
            String type,
            long id,
            TokenBuffer value,
            RscException failure,
            long call,
            long client,
            List<Delivery> deliveries,
            Long startBy,
            String cause) {
        /** Returns a parser on the first token of a reply's value. */
        JsonParser parseValue() throws IOException {
            var json = value != null ? value.asParser() : JSON.createParser("null");
            json.nextToken();
            return json;
        }

        static Event read(JsonParser json) throws IOException {
            String type = null;
            long id = 0;
            TokenBuffer value = null;
            RscException failure = null;
            long call = 0;
            long client = 0;
            List<Delivery> deliveries = null;
            Long startBy = null;
            String cause = null;
            while (nextField(json)) {
                switch (json.currentName()) {
                    case "type" -> type = json.getText();
                    case "id" -> id = json.getLongValue();
                    case "value" -> value = readTokens(json);
                    case "failure" -> failure = toException(readTree(json));
                    case "call" -> call = json.getLongValue();
                    case "client" -> client = json.getLongValue();
                    case "deliveries" -> deliveries = Delivery.readList(json);
                    case "startBy" -> startBy = json.getLongValue();
                    case "cause" -> cause = json.getText();
                    default -> json.skipChildren();
                }
            }
            return new Event(type, id, value, failure, call, client, deliveries, startBy, cause);
        }
    }

    record Delivery(Entry message, String lastError, String traceparent, String tracestate) {
        static List<Delivery> readList(JsonParser json) throws IOException {
            var deliveries = new ArrayList<Delivery>();
            while (json.nextToken() == JsonToken.START_OBJECT) {
                deliveries.add(read(json));
            }
            return deliveries;
        }

        private static Delivery read(JsonParser json) throws IOException {
            Entry message = null;
            String lastError = null;
            String traceparent = null;
            String tracestate = null;
            while (nextField(json)) {
                switch (json.currentName()) {
                    case "message" -> message = Entry.read(json);
                    case "lastError" -> lastError = json.getText();
                    case "traceparent" -> traceparent = json.getText();
                    case "tracestate" -> tracestate = json.getText();
                    default -> json.skipChildren();
                }
            }
            return new Delivery(message, lastError, traceparent, tracestate);
        }
    }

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
            Map<String, byte[]> binaryFields) {
        private static Entry read(JsonParser json) throws IOException {
            String id = null;
            String entryId = null;
            String key = null;
            byte[] keyBase64 = null;
            int shard = 0;
            long deliveries = 0;
            Long fencingToken = null;
            Map<String, String> fields = Map.of();
            Map<String, byte[]> binaryFields = Map.of();
            while (nextField(json)) {
                switch (json.currentName()) {
                    case "id" -> id = json.getText();
                    case "entryId" -> entryId = json.getText();
                    case "key" -> key = json.getText();
                    case "keyBase64" -> keyBase64 = json.getBinaryValue();
                    case "shard" -> shard = json.getIntValue();
                    case "deliveries" -> deliveries = json.getLongValue();
                    case "fencingToken" -> fencingToken = json.getLongValue();
                    case "fields" -> fields = readMap(json, JsonParser::getText);
                    case "binaryFields" -> binaryFields = readMap(json, JsonParser::getBinaryValue);
                    default -> json.skipChildren();
                }
            }
            return new Entry(id, entryId, key, keyBase64, shard, deliveries, fencingToken, fields, binaryFields);
        }
    }

    /** A key on its way to the child. */
    record Bytes(byte[] base64) {}

    private Wire() {}

    /** Moves to the value of the object's next field that is not null. Returns {@code false} at the object's end. */
    static boolean nextField(JsonParser json) throws IOException {
        while (json.nextToken() == JsonToken.FIELD_NAME) {
            if (json.nextToken() != JsonToken.VALUE_NULL) {
                return true;
            }
        }
        return false;
    }

    static JsonNode readTree(JsonParser json) throws IOException {
        return JSON.readTree(json);
    }

    private static <T> Map<String, T> readMap(JsonParser json, ValueReader<T> values) throws IOException {
        var map = new HashMap<String, T>();
        while (nextField(json)) {
            map.put(json.currentName(), values.read(json));
        }
        return map;
    }

    private static TokenBuffer readTokens(JsonParser json) throws IOException {
        var tokens = new TokenBuffer(json);
        tokens.copyCurrentStructure(json);
        return tokens;
    }

    /** Half of a surrogate pair becomes a question mark, because the child could not parse the line. */
    static byte[] encode(String type, Map<String, ?> body) {
        try {
            return (JSON.writeValueAsString(Map.of(type, body)) + "\n").getBytes(UTF_8);
        } catch (JsonProcessingException error) {
            throw new UncheckedIOException(error);
        }
    }

    /** Returns the line that ends a successful call. The operator {@code +} would be slow in a new JVM. */
    static byte[] encodeSuccess(long call) {
        var line = new StringBuilder("{\"ended\":{\"call\":").append(call).append(",\"outcome\":\"done\"}}\n");
        return line.toString().getBytes(UTF_8);
    }

    /** Encodes a key or a field. Replacing a character would make different keys equal. */
    static byte[] utf8(String text) {
        var bytes = text.getBytes(UTF_8);
        if (!new String(bytes, UTF_8).equals(text)) {
            throw new InvalidMessageException("a key or field is not valid Unicode");
        }
        return bytes;
    }

    private static RscException toException(JsonNode failure) {
        var isRetryable = failure.path("isRetryable").asBoolean();
        return toException(failure.path("class").asText(), failure.path("message").asText(), isRetryable);
    }

    static RscException toException(String errorClass, String message, boolean isRetryable) {
        return switch (errorClass) {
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
