package billing;

import static org.assertj.core.api.Assertions.assertThat;
import static org.awaitility.Awaitility.await;

import dev.rsc.spring.RscTest;
import dev.rsc.spring.RscTestServers;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;

@SpringBootTest
@RscTest
class BillingTest {
    @Autowired Orders orders;
    @Autowired RscTestServers servers;

    @Test
    void cancellationVoidsTheInvoice() throws InterruptedException {
        servers.repeatDeliveries(true); // as after a crash
        orders.place(new Orders.NewOrder("order-1", 1200));
        orders.cancel("order-1");

        var voided = new Orders.Invoice(1200, "void");
        await().until(() -> voided.equals(orders.invoice("order-1").getBody()));
        servers.waitUntilConsumed("order-events", "billing"); // fails if a repeat has failed
        assertThat(orders.invoice("order-1").getBody()).isEqualTo(voided);
    }
}
