package billing;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import dev.rsc.spring.RscTest;
import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationHandler;
import io.micrometer.observation.ObservationRegistry;
import io.micrometer.observation.transport.SenderContext;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.core.simple.JdbcClient;

@SpringBootTest
@RscTest
@Import(TestDatabase.class)
class OutboxTest {
    @Autowired Orders orders;
    @Autowired JdbcClient database;
    @Autowired ObservationRegistry observations;

    /** Passes a trace on, as the handler of Micrometer Tracing does. */
    record Tracer(String traceparent) implements ObservationHandler<SenderContext<Object>> {
        @Override
        public boolean supportsContext(Observation.Context context) {
            return context instanceof SenderContext;
        }

        @Override
        public void onStart(SenderContext<Object> context) {
            context.getSetter().set(context.getCarrier(), "traceparent", traceparent);
        }
    }

    @Test
    void eventHasTheCurrentTrace() {
        var traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        observations.observationConfig().observationHandler(new Tracer(traceparent));

        orders.place(new Orders.NewOrder("traced", 1200));

        var stored = database.sql("SELECT headers ->> 'traceparent' FROM outbox WHERE event_key = 'traced'");
        assertThat(stored.query(String.class).single()).isEqualTo(traceparent);
    }

    @Test
    void keyThatCannotBeEncodedFailsItsTransaction() {
        var halfASurrogatePair = "\ud83d";

        assertThatThrownBy(() -> orders.place(new Orders.NewOrder(halfASurrogatePair, 1200)))
                .hasMessageContaining("not valid Unicode");

        var order = database.sql("SELECT id FROM orders WHERE id = ?").param(halfASurrogatePair);
        assertThat(order.query(String.class).list()).isEmpty();
    }
}
