package dev.rsc.guides;

import dev.rsc.Message;
import dev.rsc.spring.RscListener;
import org.springframework.stereotype.Service;

@Service
class TenantBilling {
    @RscListener(stream = "order-events", group = "billing", tenantSeparator = ":")
    void handle(Message<Object> message) {
        System.out.println("handled " + message.key());
    }
}
