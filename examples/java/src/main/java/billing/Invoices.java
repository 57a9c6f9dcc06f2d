package billing;

import dev.rsc.Message;
import dev.rsc.spring.RscListener;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Transactional;

@Service
class Invoices {
    private static final String GROUP = "billing";

    private final JdbcTemplate database;
    private final HandledEvents handledEvents;

    Invoices(JdbcTemplate database, HandledEvents handledEvents) {
        this.database = database;
        this.handledEvents = handledEvents;
    }

    @RscListener(stream = OrderEvent.STREAM, group = GROUP)
    @Transactional
    void apply(Message<OrderEvent> message) {
        // An event can arrive twice, so its ID commits together with its effect.
        if (!handledEvents.mark(OrderEvent.STREAM, GROUP, message)) {
            return;
        }
        if (message.payload() instanceof OrderEvent.Priced order) {
            var change = "UPDATE invoices SET cents = ? WHERE order_id = ?";
            if (database.update(change, order.cents(), order.orderId()) == 0) {
                database.update("INSERT INTO invoices VALUES (?, ?, 'open')", order.orderId(), order.cents());
            }
        } else if (message.payload() instanceof OrderEvent.Cancelled order) {
            database.update("UPDATE invoices SET status = 'void' WHERE order_id = ?", order.orderId());
        } else {
            throw new IllegalArgumentException("unknown type of event");
        }
        // After a caught SQL error, this fails. PostgreSQL's commit would roll back silently.
        database.execute("SELECT 1");
    }
}
