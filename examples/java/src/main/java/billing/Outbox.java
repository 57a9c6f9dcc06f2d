package billing;

import static java.nio.charset.StandardCharsets.UTF_8;

import dev.rsc.Codec;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.util.UUID;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Component;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;

/** Stores an event in the transaction that causes it. {@code rsc relay} publishes it afterwards. */
@Component
class Outbox {
    private final JdbcTemplate database;
    private final Codec codec;

    Outbox(JdbcTemplate database, Codec codec) {
        this.database = database;
        this.codec = codec;
    }

    /** Write or lock the key's own row first, so that its events stay in order. */
    @Transactional(propagation = Propagation.MANDATORY)
    void add(String stream, String key, Object event) {
        // An event that cannot be encoded fails this transaction, and never reaches the relay.
        var data = encode(key, event);
        var insert = "INSERT INTO outbox (event_id, stream, event_key, data) VALUES (?, ?, ?, ?)";
        database.update(insert, UUID.randomUUID(), stream, key, data);
    }

    private String encode(String key, Object event) {
        if (!UTF_8.newEncoder().canEncode(key)) {
            throw new IllegalArgumentException("the key of an event is not valid Unicode");
        }
        try {
            // Unlike `new String`, this refuses the output of a codec that does not write text.
            return UTF_8.newDecoder().decode(ByteBuffer.wrap(codec.encode(event))).toString();
        } catch (IOException error) {
            throw new IllegalArgumentException("failed to encode an event as text", error);
        }
    }
}
