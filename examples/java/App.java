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
import java.util.Objects;
import java.util.concurrent.Executors;
import java.util.regex.Pattern;

public class App {
    static final int PORT = Integer.parseInt(System.getenv().getOrDefault("PORT", "3000"));
    static final URI PUBLISH_URL =
        URI.create(System.getenv().getOrDefault("PUBLISH_URL", "http://127.0.0.1:9000/publish"));
    static final String SECRET = System.getenv().getOrDefault("RSC_SIDECAR_SECRET", "");
    static final String AUTHORIZATION = SECRET.isEmpty() ? "" : "Bearer " + SECRET;
    static final HttpClient CLIENT = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    // The JDK has no JSON parser. Use Jackson or Gson instead of this pattern.
    static final String STRING = "(\"(?:[^\"\\\\]|\\\\.)*+\")";
    static final Pattern ID_KEY_AND_SHARD =
        Pattern.compile("\\{\"id\":\"([0-9-]+)\",\"key\":" + STRING + ",\"shard\":([0-9]+)");

    static void publish(String messages) throws IOException, InterruptedException {
        var request = HttpRequest.newBuilder(PUBLISH_URL)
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
        var order = ID_KEY_AND_SHARD.matcher(new String(exchange.getRequestBody().readAllBytes(), UTF_8));
        if (!order.lookingAt()) {
            respond(exchange, 422, "the order has no customer"); // no retry can fix this
            return;
        }
        try {
            var reference = order.group(3) + "/" + order.group(1); // an ID is unique only within its shard
            publish("[{\"key\":%s,\"fields\":{\"order\":\"%s\"}}]".formatted(order.group(2), reference));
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

    public static void main(String[] arguments) throws IOException {
        var server = HttpServer.create(new InetSocketAddress("127.0.0.1", PORT), 0);
        server.createContext("/orders", App::handle);
        server.setExecutor(Executors.newCachedThreadPool()); // keys run in parallel
        server.start();
    }
}
