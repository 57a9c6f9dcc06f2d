import java.io.IOException;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.Future;
import java.util.function.Function;
import org.apache.kafka.common.serialization.Deserializer;
import org.apache.kafka.common.serialization.Serializer;

/** The settings that Parallel Consumer and Spring Kafka share. */
abstract class OnKafka extends Application {
    static final String TOPIC = System.getenv("KAFKA_TOPIC");
    private static final String BROKER = System.getenv("KAFKA_BROKER");

    // These are the defaults of rsc.
    static final Duration RETRY_DELAY = Duration.ofMillis(250);
    static final Duration MAX_RETRY_DELAY = Duration.ofSeconds(30);

    static final Map<String, Object> PRODUCER_SETTINGS = Map.of(
            "bootstrap.servers", BROKER,
            "acks", "all",
            "enable.idempotence", true,
            "batch.size", 128 * 1024,
            "linger.ms", 20);

    static final Map<String, Object> CONSUMER_SETTINGS = Map.of(
            "bootstrap.servers", BROKER,
            "group.id", TOPIC + "-billing",
            "auto.offset.reset", "earliest",
            "enable.auto.commit", false,
            "max.poll.records", 5_000,
            // A broker accepts no shorter session by default.
            "session.timeout.ms", 6_000,
            "heartbeat.interval.ms", 1_000);

    static final Serializer<Order> SERIALIZER = (topic, order) -> {
        try {
            return JSON.writeValueAsBytes(order);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    };

    static final Deserializer<Order> DESERIALIZER = (topic, data) -> {
        try {
            return JSON.readValue(data, Order.class);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    };

    /** Flushes each batch, so that no message waits for {@code linger.ms}. */
    static Publisher publisher(Function<KeyedOrder, Future<?>> send, Runnable flush) {
        return batch -> {
            var confirmations = batch.stream().map(send).toList();
            flush.run();
            for (var confirmation : confirmations) {
                confirmation.get();
            }
        };
    }
}
