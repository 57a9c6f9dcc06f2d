package billing;

import static org.assertj.core.api.Assertions.assertThat;

import dev.rsc.spring.RscTest;
import dev.rsc.spring.RscTestServers;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.context.annotation.Import;

@SpringBootTest
@RscTest
@Import(TestDatabase.class)
class BillingTest {
    @Autowired Orders orders;
    @Autowired RscTestServers servers;
    @Autowired TestDatabase database;

    @Test
    void cancellationVoidsTheInvoice() throws Exception {
        servers.repeatDeliveries(true); // as after a crash
        orders.place(new Orders.NewOrder("order-1", 1200));
        orders.cancel("order-1");

        database.relayOnce(servers, "order-events"); // runs `rsc relay --once`
        servers.waitUntilConsumed("order-events", "billing"); // fails if a repeat has failed

        assertThat(orders.invoice("order-1").getBody()).isEqualTo(new Orders.Invoice(1200, "void"));
    }
}
