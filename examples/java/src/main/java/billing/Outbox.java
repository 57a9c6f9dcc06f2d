package billing;

import static java.nio.charset.StandardCharsets.UTF_8;

import dev.rsc.Codec;
import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationRegistry;
import io.micrometer.observation.transport.SenderContext;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.util.HashMap;
import java.util.Map;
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
    private final ObservationRegistry observations;

    Outbox(JdbcTemplate database, Codec codec, ObservationRegistry observations) {
        this.database = database;
        this.codec = codec;
        this.observations = observations;
    }

    /** Write or lock the key's own row first, so that its events stay in order. */
    @Transactional(propagation = Propagation.MANDATORY)
    void add(String stream, String key, Object event) {
        // An event that cannot be encoded fails this transaction, and never reaches the relay.
        var data = encode(key, event);
        var insert = """
                INSERT INTO outbox (event_id, stream, event_key, data, headers)
                VALUES (?, ?, ?, ?, jsonb_strip_nulls(
                    jsonb_build_object('traceparent', ?::text, 'tracestate', ?::text)))""";
        // With Micrometer Tracing, the observation fills in its trace, for the listener to continue.
        var trace = new HashMap<String, String>();
        var context = new SenderContext<Map<String, String>>(Map::put);
        context.setCarrier(trace);
        Observation.createNotStarted("outbox.add", () -> context, observations).observe(() -> {
            var traceparent = trace.get("traceparent");
            var tracestate = trace.get("tracestate");
            database.update(insert, UUID.randomUUID(), stream, key, data, traceparent, tracestate);
        });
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
