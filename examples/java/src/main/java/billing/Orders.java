package billing;

import jakarta.validation.Valid;
import jakarta.validation.constraints.NotBlank;
import jakarta.validation.constraints.Positive;
import jakarta.validation.constraints.Size;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.PutMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.server.ResponseStatusException;

/** Each change writes the order's row before its event. That row's lock keeps the order's events in order. */
@RestController
class Orders {
    record NewOrder(@NotBlank @Size(max = 100) String id, @Positive long cents) {}

    record Price(@Positive long cents) {}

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
        var insert = database.sql("INSERT INTO orders VALUES (?, ?, 'placed') ON CONFLICT DO NOTHING");
        if (insert.params(order.id(), order.cents()).update() == 0) {
            throw new ResponseStatusException(HttpStatus.CONFLICT, "an order has this ID");
        }
        outbox.add(OrderEvent.STREAM, order.id(), new OrderEvent.Priced(order.id(), order.cents()));
    }

    @PutMapping("/orders/{id}/price")
    @Transactional
    void changePrice(@PathVariable String id, @Valid @RequestBody Price price) {
        var update = database.sql("UPDATE orders SET cents = ? WHERE id = ? AND status = 'placed'");
        if (update.params(price.cents(), id).update() == 0) {
            throw new ResponseStatusException(HttpStatus.NOT_FOUND, "no open order has this ID");
        }
        outbox.add(OrderEvent.STREAM, id, new OrderEvent.Priced(id, price.cents()));
    }

    @PostMapping("/orders/{id}/cancel")
    @Transactional
    void cancel(@PathVariable String id) {
        var update = database.sql("UPDATE orders SET status = 'cancelled' WHERE id = ? AND status = 'placed'");
        if (update.param(id).update() == 0) {
            throw new ResponseStatusException(HttpStatus.NOT_FOUND, "no open order has this ID");
        }
        outbox.add(OrderEvent.STREAM, id, new OrderEvent.Cancelled(id));
    }

    @GetMapping("/orders/{id}/invoice")
    ResponseEntity<Invoice> invoice(@PathVariable String id) {
        var query = database.sql("SELECT cents, status FROM invoices WHERE order_id = ?").param(id);
        return ResponseEntity.of(query.query(Invoice.class).optional());
    }
}
