package billing;

import dev.rsc.spring.RscListener;
import dev.rsc.spring.RscTemplate;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.boot.ApplicationRunner;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;

@SpringBootApplication
public class Billing {
    record Order(String id, int amount) {}

    // Listeners run on several threads. A message can arrive twice, so store it by the order's ID.
    final Map<String, Integer> invoices = new ConcurrentHashMap<>();

    public static void main(String[] arguments) {
        SpringApplication.run(Billing.class, arguments);
    }

    @RscListener(stream = "order-events", group = "billing")
    void bill(Order order) {
        invoices.put(order.id(), order.amount()); // an exception causes a retry
        System.out.println("billed " + order);
    }

    @Bean
    ApplicationRunner firstOrder(RscTemplate rsc) {
        return arguments -> rsc.publish("order-events", "customer-7", new Order("order-1", 12));
    }
}
