package dev.rsc;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.core.type.TypeReference;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.BooleanSupplier;
import java.util.stream.Stream;

/** The worker of the conformance suite ({@code docs/internals/delivery-tests.md}). */
final class ConformanceWorker {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final AtomicLong CALLS = new AtomicLong();
    private static final CompletableFuture<RscConsumer> CONSUMER = new CompletableFuture<>();
    /** The outcomes of the calls that the worker has made without waiting for them. */
    private static final List<CompletableFuture<Object>> OUTCOMES = new ArrayList<>();

    private static RscProducer sharedProducer;

    private ConformanceWorker() {}

    public static void main(String[] arguments) throws Exception {
        var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (var line = input.readLine(); line != null; line = input.readLine()) {
            var command = JSON.readTree(line);
            try {
                switch (command.get("command").asText()) {
                    case "consume" -> {
                        consume(command);
                        return;
                    }
                    case "publish" -> log("reply", publish(command));
                    case "beginPublish" -> log("reply", beginPublish(command));
                    case "awaitPublishes" -> log("reply", awaitPublishes());
                    default -> log("reply", callGroup(command));
                }
            } catch (BatchPublishException error) {
                var classes = error.results().stream().map(result -> classOf(result.failure()));
                log("reply", Map.of("results", classes.toList()));
            } catch (RscException error) {
                log("error", reasonOf(error).getMessage());
                var isRetryable = error instanceof PublishException publishing && publishing.isRetryable();
                log("reply", Map.of("class", classOf(error), "isRetryable", isRetryable));
            }
        }
    }

    private static synchronized void log(String type, Object body) {
        System.out.writeBytes((JSON.valueToTree(Collections.singletonMap(type, body)) + "\n").getBytes(UTF_8));
        System.out.flush();
    }

    private static String classOf(RscException error) {
        if (error == null) {
            return null;
        }
        var name = reasonOf(error).getClass().getSimpleName();
        return name.replace("RedisFull", "OutOfMemory").replace("Exception", "Error");
    }

    /** In Java, a publish wraps the reason why its producer has not started. */
    private static RscException reasonOf(RscException error) {
        return error instanceof PublishException && error.getCause() instanceof RscException reason ? reason : error;
    }

    /** Calls the builder's method with each option's name. */
    private static <B> B configure(B builder, JsonNode command) throws ReflectiveOperationException {
        for (var option : command.path("options").properties()) {
            var value = option.getValue();
            var method = Stream.of(builder.getClass().getMethods())
                    .filter(candidate -> candidate.getName().equals(option.getKey()))
                    .filter(candidate -> (candidate.getParameterTypes()[0] == RedisSettings.class) == value.isObject())
                    .findAny()
                    .orElseThrow();
            var type = method.getParameterTypes()[0];
            Object argument = switch (type.getSimpleName()) {
                case "Duration" -> Duration.ofMillis(value.asLong());
                case "String[]" -> new String[] {value.asText()};
                case "Path" -> Path.of(value.asText());
                case "RedisSettings" -> redisSettings(value);
                case "Order" -> RscConsumer.Order.valueOf(value.asText().toUpperCase(Locale.ROOT));
                default -> JSON.convertValue(value, type);
            };
            method.invoke(builder, argument);
        }
        return builder;
    }

    private static RedisSettings redisSettings(JsonNode options) {
        var settings = RedisSettings.standalone(options.get("urls").asText());
        for (var option : options.properties()) {
            var value = option.getValue();
            settings = switch (option.getKey()) {
                case "urls" -> settings;
                case "username" -> settings.withUsername(value.asText());
                case "passwordFile" -> settings.withPasswordFile(Path.of(value.asText()));
                case "database" -> settings.withDatabase(value.asInt());
                case "caFile" -> settings.withCaFile(Path.of(value.asText()));
                case "serverName" -> settings.withServerName(value.asText());
                case "tlsInsecure" -> settings.withInsecureTls();
                case "nodeMappings" -> settings.withNodeMappings(JSON.convertValue(value, new TypeReference<>() {}));
                case "connectTimeout" -> settings.withConnectTimeout(Duration.ofMillis(value.asLong()));
                default -> throw new IllegalArgumentException(option.getKey());
            };
        }
        return settings;
    }

    private static void consume(JsonNode command) throws Exception {
        var builder = configure(RscConsumer.builder("orders", command.path("group").asText("g")), command);
        var batches = command.path("batches");
        var consumer = batches.isObject()
                ? builder.startBatches(
                        JsonNode.class, JSON.convertValue(batches, Batches.class), ConformanceWorker::handle)
                : builder.start(JsonNode.class, message -> handle(List.of(message)));
        CONSUMER.complete(consumer);
        // The library's own hook stops the consumer. This one keeps the JVM until the report is printed.
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            try {
                var report = consumer.awaitTermination();
                log("reply", Map.of("drained", report.drained(), "abandoned", report.abandoned()));
            } catch (InterruptedException error) {
                throw new IllegalStateException(error);
            }
        }));
    }

    private static void handle(List<Message<JsonNode>> messages) throws IOException {
        var call = CALLS.getAndIncrement();
        var end = "threw";
        log("started", Map.of("call", call, "messages", messages.stream().map(ConformanceWorker::describe).toList()));
        try {
            var wasInterrupted = false;
            for (var message : messages) {
                wasInterrupted |= followAction(message);
            }
            end = wasInterrupted && messages.get(0).isCancelled() ? "cancelled" : "returned";
        } finally {
            log("ended", Map.of("call", call, "end", end));
        }
    }

    /** Returns whether the thread was interrupted. */
    private static boolean followAction(Message<JsonNode> message) throws IOException {
        var action = JSON.readTree(message.fields().getOrDefault("action", "{}".getBytes(UTF_8)));
        BooleanSupplier isDue = () -> message.deliveryCount() <= action.path("times").asLong(Long.MAX_VALUE)
                && !(action.has("gate") && Files.exists(Path.of(action.get("gate").asText())));
        var deadline = System.nanoTime() + action.path("waitMs").asLong() * 1_000_000;
        var wasInterrupted = false;
        while (isDue.getAsBoolean() && System.nanoTime() < deadline) {
            try {
                Thread.sleep(20);
            } catch (InterruptedException cancellation) {
                wasInterrupted = true;
                if (!action.path("isStubborn").asBoolean()) {
                    break;
                }
            }
        }
        if (action.has("closes")) {
            CONSUMER.join().close();
        }
        return switch (isDue.getAsBoolean() ? action.path("outcome").asText() : "") {
            case "permanent" -> throw new IOException("cannot bill", new PermanentException("no account"));
            case "declined" -> throw new IOException(new DeclinedException(Duration.ofMillis(300)));
            case "fail" -> throw new AssertionError("out of stock");
            default -> wasInterrupted;
        };
    }

    private static JsonNode describe(Message<JsonNode> message) {
        return JSON.createObjectNode()
                .put("id", message.id())
                .put("entryId", message.entryId())
                .put("key", message.keyBytes().orElse(new byte[0]))
                .putPOJO("data", message.payload())
                .putPOJO("fields", message.fields())
                .put("deliveryCount", message.deliveryCount())
                .put("lastError", message.lastError().orElse(null))
                .put("traceparent", message.traceContext().map(TraceContext::traceparent).orElse(null));
    }

    private static Object publish(JsonNode command) throws Exception {
        var messages = new ArrayList<OutgoingMessage>();
        for (var given : command.get("messages")) {
            var message = OutgoingMessage.of(given.get("key").binaryValue(), given.get("data"));
            for (var field : given.get("fields").properties()) {
                message = message.withField(field.getKey(), field.getValue().binaryValue());
            }
            if (command.has("traceparent")) {
                message = message.withTraceContext(new TraceContext(command.get("traceparent").asText(), null));
            }
            messages.add(message);
        }
        try (var producer = configure(RscProducer.builder(command.path("stream").asText("orders")), command).build()) {
            return messages.size() == 1 ? List.of(producer.publish(messages.get(0))) : producer.publishBatch(messages);
        }
    }

    private static Object beginPublish(JsonNode command) throws Exception {
        if (sharedProducer == null) {
            sharedProducer = configure(RscProducer.builder("orders"), command).build();
        }
        var message = OutgoingMessage.of(command.get("key").binaryValue(), command.get("data"))
                .withField("padding", new byte[command.get("padding").asInt()]);
        // Even `publishAsync` blocks while the producer has no room.
        OUTCOMES.add(CompletableFuture.supplyAsync(() -> outcomeOf(message), Thread::startVirtualThread));
        return Map.of();
    }

    private static Object outcomeOf(OutgoingMessage message) {
        try {
            sharedProducer.publish(message);
            return null;
        } catch (PublishException error) {
            return Map.of("class", classOf(error), "isRetryable", error.isRetryable());
        }
    }

    private static Object awaitPublishes() {
        var results = OUTCOMES.stream().map(CompletableFuture::join).toList();
        OUTCOMES.clear();
        return results;
    }

    private static Object callGroup(JsonNode command) throws Exception {
        try (var group = configure(RscGroup.builder("orders", command.path("group").asText("g")), command).build()) {
            var key = group.key(command.get("key").binaryValue());
            var backlog = RscGroup.SkipOptions.BACKLOG;
            return switch (command.get("command").asText()) {
                case "status" -> describe(key.status());
                case "retry" -> key.retry().count();
                case "skip" -> key.skip(command.has("cancel") ? backlog.withCancel() : backlog).count();
                case "deadLetters" ->
                        key.deadLetters(JsonNode.class, 100).stream().map(ConformanceWorker::describe).toList();
                default -> key.redrive();
            };
        }
    }

    private static JsonNode describe(RscGroup.KeyStatus status) {
        return JSON.createObjectNode()
                .put("state", status.state().name())
                .put("waiting", status.waiting())
                .put("attempts", status.attempts())
                .put("hasNextAttempt", status.nextAttemptAt() != null);
    }
}
