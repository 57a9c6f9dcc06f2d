package dev.rsc.guides;

import dev.rsc.DeclinedException;
import dev.rsc.Message;
import dev.rsc.PermanentException;
import dev.rsc.spring.RscListener;
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.stereotype.Service;

@Service
class InvoiceSender {
    record Order(long number, long amount) {}

    private final HttpClient http = HttpClient.newHttpClient();
    @Value("${billing.url}") String billingUrl;

    @RscListener(stream = "order-events", group = "billing", handlerTimeout = "15s")
    void sendInvoice(Message<Order> message) throws IOException, InterruptedException {
        var order = message.payload();
        if (order.amount() < 0) {
            throw new PermanentException("negative amount");
        }
        var request = HttpRequest.newBuilder(URI.create(billingUrl + "/invoices/" + order.number()))
                .header("Content-Type", "application/json")
                .PUT(HttpRequest.BodyPublishers.ofString(message.text("data")))
                .timeout(Duration.ofSeconds(5))
                .build();
        int status = http.send(request, HttpResponse.BodyHandlers.discarding()).statusCode();
        if (status == 429) { // too many requests
            throw new DeclinedException(Duration.ofSeconds(2));
        }
        if (status >= 300) {
            throw new IOException("the billing service answered " + status);
        }
    }
}
