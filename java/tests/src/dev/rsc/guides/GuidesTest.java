package dev.rsc.guides;

import static org.assertj.core.api.Assertions.assertThat;
import static org.awaitility.Awaitility.await;

import com.sun.net.httpserver.HttpServer;
import dev.rsc.spring.RscAutoConfiguration;
import dev.rsc.spring.RscTemplate;
import dev.rsc.spring.RscTest;
import dev.rsc.spring.RscTestServers;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentLinkedQueue;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.ExtendWith;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.boot.test.system.CapturedOutput;
import org.springframework.boot.test.system.OutputCaptureExtension;

/** Runs the listeners that the pages in {@code docs/guides} link to. */
@Timeout(120)
@ExtendWith(OutputCaptureExtension.class)
class GuidesTest {
    private static final Duration DEADLINE = Duration.ofSeconds(60);

    @RscTest
    static class WithServers {}

    private final ApplicationContextRunner runner = new ApplicationContextRunner()
            .withConfiguration(AutoConfigurations.of(RscAutoConfiguration.class))
            .withUserConfiguration(WithServers.class);

    @Test
    void batchesDeploysAndTenantsHandleTheirMessages(CapturedOutput output) {
        runner.withUserConfiguration(Warehouse.class, Reports.class, TenantBilling.class)
                .run(context -> {
                    var rsc = context.getBean(RscTemplate.class);
                    rsc.publish("order-events", "acme:order-7", Map.of("amount", 12));
                    rsc.publish("report-jobs", "short", Map.of("pages", 1));

                    await().atMost(DEADLINE).untilAsserted(() -> assertThat(output)
                            .contains("inserted [12]", "handled acme:order-7", "short: rendered page 0"));
                });
    }

    @Test
    void failuresGuideGivesUpDeclinesAndRetries(CapturedOutput output) throws IOException {
        var statuses = new ConcurrentLinkedQueue<>(List.of(429, 503, 204));
        var billing = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        billing.createContext("/invoices/2", exchange -> {
            exchange.sendResponseHeaders(statuses.remove(), -1);
            exchange.close();
        });
        billing.start();
        var url = "http://127.0.0.1:" + billing.getAddress().getPort();
        try {
            runner.withUserConfiguration(InvoiceSender.class)
                    .withPropertyValues("billing.url=" + url)
                    .run(context -> {
                        var rsc = context.getBean(RscTemplate.class);
                        var servers = context.getBean(RscTestServers.class);
                        rsc.publish("order-events", "alice", Map.of("number", 1, "amount", -3));
                        rsc.publish("order-events", "alice", Map.of("number", 2, "amount", 12));
                        servers.waitUntilConsumed("order-events", "billing", DEADLINE);

                        assertThat(servers.deadLetters("order-events", "billing", InvoiceSender.Order.class))
                                .extracting(letter -> letter.payload().number())
                                .containsExactly(1L);
                    });
        } finally {
            billing.stop(0);
        }
        assertThat(statuses).isEmpty();
        assertThat(output).contains("answered 503").doesNotContain("answered 429");
    }
}
