package billing;

import static java.nio.charset.StandardCharsets.UTF_8;

import dev.rsc.BatchPublishException;
import dev.rsc.OutgoingMessage;
import dev.rsc.PublishException;
import dev.rsc.spring.RscTemplate;
import java.util.List;
import java.util.stream.IntStream;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.stereotype.Component;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import tools.jackson.databind.json.JsonMapper;

/** Publishes an event if its transaction commits. After a crash, it can publish the latest ones again. */
@Component
class Outbox {
    private static final Logger LOGGER = LoggerFactory.getLogger(Outbox.class);

    record Row(long id, String orderId, String event) {
        OutgoingMessage toMessage() {
            // The event is JSON already. Bytes are stored as they are, whereas a String would be quoted.
            return OutgoingMessage.of(orderId, event.getBytes(UTF_8));
        }
    }

    private final JdbcClient database;
    private final JsonMapper json;
    private final RscTemplate rsc;

    Outbox(JdbcClient database, JsonMapper json, RscTemplate rsc) {
        this.database = database;
        this.json = json;
        this.rsc = rsc;
    }

    @Transactional(propagation = Propagation.MANDATORY)
    void add(String orderId, OrderEvent event) {
        database.sql("insert into outbox (order_id, event) values (?, ?)")
                .params(orderId, json.writeValueAsString(event))
                .update();
    }

    /** Its timeout is longer than a publish can take. */
    @Scheduled(fixedDelayString = "200ms")
    @Transactional(timeout = 60)
    void relay() {
        // Only one replica relays at a time. Sharing the rows among them would reorder an order's events.
        var lock = database.sql("select id from outbox_lock for update skip locked");
        if (lock.query(Integer.class).optional().isEmpty()) {
            return;
        }
        var rows = database.sql("select id, order_id, event from outbox order by id limit 500").query(Row.class).list();
        if (rows.isEmpty()) {
            return;
        }
        for (var row : publish(rows)) {
            database.sql("delete from outbox where id = ?").param(row.id()).update();
        }
    }

    /** Returns the rows that Redis has confirmed. A failed message stops the later ones with its key. */
    private List<Row> publish(List<Row> rows) {
        try {
            rsc.publishBatch("order-events", rows.stream().map(Row::toMessage).toList());
            return rows;
        } catch (PublishException error) {
            LOGGER.warn("failed to publish events; retrying error={}", error.getMessage());
            if (!(error instanceof BatchPublishException batch)) {
                return List.of();
            }
            return IntStream.range(0, rows.size())
                    .filter(index -> batch.results().get(index).failure() == null)
                    .mapToObj(rows::get)
                    .toList();
        }
    }
}
