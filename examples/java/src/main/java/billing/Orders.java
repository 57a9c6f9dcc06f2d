package billing;

import jakarta.validation.Valid;
import jakarta.validation.constraints.NotBlank;
import jakarta.validation.constraints.Positive;
import jakarta.validation.constraints.Size;
import java.util.UUID;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.server.ResponseStatusException;

/** Each change writes the order's row before its event. That row's lock keeps the order's events in order. */
@RestController
class Orders {
    record NewOrder(@NotBlank @Size(max = 100) String id, @Positive long cents) {}

    record Invoice(long cents, String status) {}

    private final JdbcClient database;
    private final Outbox outbox;

    Orders(JdbcClient database, Outbox outbox) {
        this.database = database;
        this.outbox = outbox;
    }

    @PostMapping("/orders")
    @Transactional
    void place(@Valid @RequestBody NewOrder order) {
        var insert = database.sql("insert into orders values (?, ?, 'placed') on conflict do nothing");
        if (insert.params(order.id(), order.cents()).update() == 0) {
            throw new ResponseStatusException(HttpStatus.CONFLICT, "an order has this ID");
        }
        outbox.add(order.id(), new OrderEvent.Placed(UUID.randomUUID(), order.id(), order.cents()));
    }

    @PostMapping("/orders/{id}/cancel")
    @Transactional
    void cancel(@PathVariable String id) {
        var update = database.sql("update orders set status = 'cancelled' where id = ? and status = 'placed'");
        if (update.param(id).update() == 0) {
            throw new ResponseStatusException(HttpStatus.NOT_FOUND, "no open order has this ID");
        }
        outbox.add(id, new OrderEvent.Cancelled(UUID.randomUUID(), id));
    }

    @GetMapping("/orders/{id}/invoice")
    ResponseEntity<Invoice> invoice(@PathVariable String id) {
        var query = database.sql("select cents, status from invoices where order_id = ?").param(id);
        return ResponseEntity.of(query.query(Invoice.class).optional());
    }
}
