package billing;

import static org.assertj.core.api.Assertions.assertThat;

import billing.Billing.Order;
import dev.rsc.spring.RscTemplate;
import dev.rsc.spring.RscTest;
import dev.rsc.spring.RscTestServers;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;

@SpringBootTest
@RscTest
class BillingTest {
    @Autowired RscTemplate rsc;
    @Autowired RscTestServers servers;
    @Autowired Billing billing;

    @Test
    void billsAnOrderOnce() throws InterruptedException {
        servers.repeatDeliveries(true); // as after a crash
        rsc.publish("order-events", "customer-8", new Order("order-2", 30));
        servers.waitUntilConsumed("order-events", "billing");
        assertThat(billing.invoices).containsEntry("order-2", 30);
    }
}
