package billing;

import dev.rsc.Message;
import java.util.UUID;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Component;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;

/** Lets listeners recognize the repeats of an event. */
@Component
class HandledEvents {
    private final JdbcTemplate database;

    HandledEvents(JdbcTemplate database) {
        this.database = database;
    }

    /** Returns false for a repeat. Call it in the transaction of the listener's work. */
    @Transactional(propagation = Propagation.MANDATORY)
    boolean mark(String stream, String group, Message<?> message) {
        var insert = """
                INSERT INTO handled_events (stream, group_name, event_id) VALUES (?, ?, ?)
                ON CONFLICT DO NOTHING""";
        var eventId = UUID.fromString(message.text("event_id"));
        return database.update(insert, stream, group, eventId) == 1;
    }
}
