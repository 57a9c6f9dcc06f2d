// Handles orders and publishes an invoice for each. See docs/guides/other-languages.md.
import static java.nio.charset.StandardCharsets.UTF_8;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;

public class App {
    static final int PORT = Integer.parseInt(System.getenv().getOrDefault("PORT", "3000"));
    static final String SIDECAR_URL = System.getenv().getOrDefault("SIDECAR_URL", "http://127.0.0.1:9000");
    static final String SECRET = System.getenv().getOrDefault("RSC_SIDECAR_SECRET", "");
    static final String AUTHORIZATION = SECRET.isEmpty() ? "" : "Bearer " + SECRET;
    static final int STOP_SECONDS = 30;
    static final HttpClient CLIENT = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    // The JDK has no JSON parser. Use Jackson or Gson instead of these patterns.
    static final String STRING = "(\"(?:[^\"\\\\]|\\\\.)*+\")";
    static final Pattern ID_KEY_AND_SHARD =
        Pattern.compile("\\{\"id\":\"([0-9-]+)\",\"key\":" + STRING + ",\"shard\":([0-9]+)");
    static final Pattern AMOUNT = Pattern.compile("\"data\":\\{[^{}]*\"amount\":\\s*(-?[0-9]+)\\s*[,}]");

    static void publish(String stream, String messages) throws IOException, InterruptedException {
        var request = HttpRequest.newBuilder(URI.create(SIDECAR_URL + "/publish/" + stream))
            .timeout(Duration.ofSeconds(15)) // the sidecar answers within 12 s, even while Redis is down
            .header("Content-Type", "application/json")
            .header("Authorization", AUTHORIZATION)
            .POST(HttpRequest.BodyPublishers.ofString(messages));
        var response = CLIENT.send(request.build(), HttpResponse.BodyHandlers.ofString());
        if (response.statusCode() != 200) {
            throw new IOException("failed to publish: " + response.body());
        }
    }

    static void handle(HttpExchange exchange) throws IOException {
        var headers = exchange.getRequestHeaders();
        if (headers.containsKey("Origin")) {
            respond(exchange, 403, "web pages may not post here");
            return;
        }
        if (!AUTHORIZATION.equals(Objects.toString(headers.getFirst("Authorization"), ""))) {
            respond(exchange, 401, "wrong secret");
            return;
        }
        var body = new String(exchange.getRequestBody().readAllBytes(), UTF_8);
        var order = ID_KEY_AND_SHARD.matcher(body);
        var amount = AMOUNT.matcher(body);
        if (!order.lookingAt() || !amount.find()) {
            respond(exchange, 422, "an order needs a key and an amount"); // no retry can fix this
            return;
        }
        try {
            var reference = order.group(3) + "/" + order.group(1); // an ID is unique only within its shard
            var data = "{\"order\":\"%s\",\"amount\":%s}".formatted(reference, amount.group(1));
            publish("invoice-events", "[{\"key\":%s,\"data\":%s}]".formatted(order.group(2), data));
        } catch (IOException | InterruptedException error) {
            respond(exchange, 500, error.toString());
            return;
        }
        respond(exchange, 204, ""); // acknowledges the message
    }

    static void respond(HttpExchange exchange, int status, String text) throws IOException {
        try (exchange) {
            byte[] body = text.getBytes(UTF_8);
            exchange.sendResponseHeaders(status, body.length == 0 ? -1 : body.length);
            if (body.length > 0) {
                exchange.getResponseBody().write(body);
            }
        }
    }

    /** Closes the port, and exits once the running requests have ended. */
    static void stop(HttpServer server, ExecutorService handlers) {
        // Before JDK 21, this call takes all of its time unless a request is running.
        new Thread(() -> server.stop(STOP_SECONDS)).start();
        handlers.shutdown();
        try {
            boolean haveEnded = handlers.awaitTermination(STOP_SECONDS, TimeUnit.SECONDS);
            Runtime.getRuntime().halt(haveEnded ? 0 : 1);
        } catch (InterruptedException error) {
            Thread.currentThread().interrupt();
        }
    }

    public static void main(String[] arguments) throws IOException {
        var server = HttpServer.create(new InetSocketAddress("127.0.0.1", PORT), 0);
        var handlers = Executors.newCachedThreadPool(); // keys run in parallel
        server.createContext("/orders", App::handle);
        server.setExecutor(handlers);
        Runtime.getRuntime().addShutdownHook(new Thread(() -> stop(server, handlers)));
        server.start();
    }
}
