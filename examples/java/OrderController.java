import com.fasterxml.jackson.databind.exc.MismatchedInputException;
import java.math.BigDecimal;
import java.util.List;
import java.util.Objects;
import org.springframework.http.HttpEntity;
import org.springframework.http.HttpHeaders;
import org.springframework.http.MediaType;
import org.springframework.http.ResponseEntity;
import org.springframework.http.client.SimpleClientHttpRequestFactory;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RequestHeader;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestTemplate;

/** Handles orders and publishes an invoice for each. See docs/guides/other-languages.md. */
@RestController
public class OrderController {
    static final String SIDECAR_URL = System.getenv().getOrDefault("SIDECAR_URL", "http://127.0.0.1:9000");
    static final String SECRET = System.getenv().getOrDefault("RSC_SIDECAR_SECRET", "");
    static final String AUTHORIZATION = SECRET.isEmpty() ? "" : "Bearer " + SECRET;

    private final RestTemplate sidecar;

    public OrderController() {
        var requests = new SimpleClientHttpRequestFactory();
        requests.setConnectTimeout(1_000);
        requests.setReadTimeout(25_000); // the sidecar answers within 22 s, even while Redis is down
        sidecar = new RestTemplate(requests);
    }

    public record Order(BigDecimal amount) {}

    public record OrderMessage(String key, int shard, String id, Order data) {}

    public record Invoice(String order, BigDecimal amount) {}

    public record InvoiceMessage(String key, Invoice data) {}

    // Do not return a future: after its timeout, Spring would answer while the work goes on.
    @PostMapping("/orders")
    public ResponseEntity<String> handle(
            @RequestHeader HttpHeaders headers, @RequestBody OrderMessage message) {
        if (headers.getOrigin() != null) {
            return ResponseEntity.status(403).body("web pages may not post here");
        }
        if (!AUTHORIZATION.equals(Objects.toString(headers.getFirst("Authorization"), ""))) {
            return ResponseEntity.status(401).body("wrong secret");
        }
        if (message.key() == null || message.data() == null || message.data().amount() == null) {
            return rejectOrder();
        }
        var reference = message.shard() + "/" + message.id(); // an ID is unique only in its shard
        var invoice = new Invoice(reference, message.data().amount());
        publish(new InvoiceMessage(message.key(), invoice)); // an exception causes a retry
        return ResponseEntity.noContent().build(); // acknowledges the message
    }

    // No retry can fix a 422.
    @ExceptionHandler(MismatchedInputException.class)
    public ResponseEntity<String> rejectOrder() {
        return ResponseEntity.status(422).body("an order needs a key and an amount");
    }

    /** Throws an exception unless the sidecar has published the message. */
    private void publish(InvoiceMessage message) {
        var headers = new HttpHeaders();
        headers.setContentType(MediaType.APPLICATION_JSON);
        headers.set("Authorization", AUTHORIZATION);
        var request = new HttpEntity<>(List.of(message), headers);
        sidecar.postForEntity(SIDECAR_URL + "/publish/invoice-events", request, String.class);
    }
}
