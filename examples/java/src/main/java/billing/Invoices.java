package billing;

import dev.rsc.spring.RscListener;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Transactional;

@Service
class Invoices {
    private final JdbcTemplate database;

    Invoices(JdbcTemplate database) {
        this.database = database;
    }

    @RscListener(stream = "order-events", group = "billing")
    @Transactional
    void apply(OrderEvent event) {
        // An event can arrive twice, so its ID commits together with its effect.
        var remember = "insert into applied_events (id) values (?) on conflict do nothing";
        if (database.update(remember, event.eventId()) == 0) {
            return;
        }
        if (event instanceof OrderEvent.Placed order) {
            var open = "insert into invoices values (?, ?, 'open')";
            database.update(open, order.orderId(), order.cents());
        } else if (event instanceof OrderEvent.Cancelled order) {
            var cancel = "update invoices set status = 'void' where order_id = ?";
            database.update(cancel, order.orderId());
        } else {
            throw new IllegalArgumentException("unknown event " + event.getClass());
        }
    }
}
