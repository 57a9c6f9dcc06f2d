package dev.rsc.guides;

import dev.rsc.spring.RscListener;
import java.util.List;
import org.springframework.stereotype.Service;

@Service
class Warehouse {
    record Order(long amount) {}

    @RscListener(stream = "order-events", group = "warehouse",
            maxMessages = "500", readAhead = "1000", handlerTimeout = "30s")
    void copyOrders(List<Order> orders) {
        var amounts = orders.stream().map(Order::amount).toList();
        System.out.println("inserted " + amounts); // stands for one bulk insert
    }
}
