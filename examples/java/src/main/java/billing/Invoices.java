package billing;

import dev.rsc.Message;
import dev.rsc.spring.RscListener;
import java.util.UUID;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Transactional;

@Service
class Invoices {
    private static final String GROUP = "billing";

    private final JdbcTemplate database;

    Invoices(JdbcTemplate database) {
        this.database = database;
    }

    @RscListener(stream = OrderEvent.STREAM, group = GROUP)
    @Transactional
    void apply(Message<OrderEvent> message) {
        // An event can arrive twice, so its ID commits together with its effect.
        var markHandled = """
                INSERT INTO handled_events (stream, group_name, event_id) VALUES (?, ?, ?)
                ON CONFLICT DO NOTHING""";
        var eventId = UUID.fromString(message.text("event_id"));
        if (database.update(markHandled, OrderEvent.STREAM, GROUP, eventId) == 0) {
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
