package dev.rsc;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.URI;
import java.net.URLEncoder;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/**
 * For tests: an empty Redis and a coordinator without authentication, on free loopback ports.
 *
 * <p>It needs {@code redis-server} or {@code valkey-server} on {@code PATH}. The servers end with {@link #close}, or
 * once this process has ended for any reason.
 */
public final class TestDeployment implements AutoCloseable {
    private static final int SHARDS = 4;

    private final Path program;
    private final Process servers;
    private final String coordinatorUrl;
    private final String redisUrl;

    private TestDeployment(Path program, String config) throws IOException {
        this.program = program;
        servers = Program.start(program, "dev", "--for-tests=" + config);
        var urls = servers.inputReader(UTF_8).readLine();
        if (urls == null) {
            var output = new String(servers.getErrorStream().readAllBytes(), UTF_8);
            throw new StartException("failed to start the servers:\n" + output);
        }
        coordinatorUrl = urls.split(" ")[0];
        redisUrl = urls.split(" ")[1];
    }

    /** @throws StartException with the output of a server that is missing or has failed */
    public static TestDeployment start() {
        return start(null, "");
    }

    /**
     * @param program see {@link ClientBuilder#program}; may be {@code null}
     * @param config the coordinator's configuration, as TOML
     */
    public static TestDeployment start(Path program, String config) {
        try {
            return new TestDeployment(program, config);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    public String coordinatorUrl() {
        return coordinatorUrl;
    }

    public String redisUrl() {
        return redisUrl;
    }

    /** Points a client at these servers, and has it ignore the environment. */
    public <B extends ClientBuilder<B>> B connect(B builder) {
        return builder.environment(Map.of()).coordinator(coordinatorUrl).redis(redisUrl).program(program);
    }

    /** Creates a stream with four shards and these groups. Without groups, it gets one with its own name. */
    public void createStream(String stream, String... groups) {
        var body = Wire.JSON.createObjectNode().put("initialShardCount", SHARDS).put("requestedBy", "test");
        body.put("reason", "test").putPOJO("consumerGroups", groups.length > 0 ? groups : new String[] {stream});
        var path = "/coord/v1/streams/" + URLEncoder.encode(stream, UTF_8).replace("+", "%20");
        var request = HttpRequest.newBuilder(URI.create(coordinatorUrl + path))
                .header("content-type", "application/json")
                .POST(HttpRequest.BodyPublishers.ofString(body.toString()));
        var client = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
        var response = client.sendAsync(request.build(), HttpResponse.BodyHandlers.ofString()).join();
        if (response.statusCode() >= 300) {
            throw new RejectedException("failed to create " + stream + ": " + response.body());
        }
    }

    /**
     * Waits until the group has acknowledged or dead-lettered every message.
     *
     * @throws AssertionError at the {@code timeout}. It names the waiting keys and their last errors.
     * @throws RejectedException if the stream or the group does not exist
     */
    public void waitUntilConsumed(String stream, String group, Duration timeout) throws InterruptedException {
        var question = Map.of("waitUntilConsumed", Math.max(0, TimeUnit.MILLISECONDS.convert(timeout)));
        var child = Child.acquire(program);
        try {
            JsonNode timeoutText = Wire.awaitInterruptibly(inspect(child, stream, group, question));
            if (!timeoutText.isNull()) {
                throw new AssertionError(timeoutText.asText());
            }
        } finally {
            child.release();
        }
    }

    /** Returns the group's dead letters, oldest first, with their delivery counts and last errors. */
    public <T> List<Message<T>> deadLetters(String stream, String group, Class<T> payloadType, Codec codec) {
        var child = Child.acquire(program);
        try {
            return Message.listOf(Wire.await(inspect(child, stream, group, "deadLetters")), codec, payloadType);
        } finally {
            child.release();
        }
    }

    private <T> CompletableFuture<T> inspect(Child child, String stream, String group, Object question) {
        var body = Map.of("redis", redisUrl, "stream", stream, "group", group, "question", question);
        return child.request("inspect", body);
    }

    /** Stops the servers. Close the clients first. All data is lost. */
    @Override
    public void close() {
        try {
            servers.getOutputStream().close();
        } catch (IOException ended) {
            // The servers have stopped already.
        }
        servers.onExit().join();
    }
}
