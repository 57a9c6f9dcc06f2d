import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Usage: {@code BrokerSetup ADDRESS TOPIC PARTITIONS create|warm-up|delete}. */
final class BrokerSetup {
    private static final Duration WARM_UP_TIME = Duration.ofSeconds(15);
    private static final int WARM_UP_BATCH = 100;

    private BrokerSetup() {}

    public static void main(String[] arguments) throws Exception {
        var address = arguments[0];
        var topic = new NewTopic(arguments[1], Integer.parseInt(arguments[2]), (short) 1);
        try (var admin = Admin.create(Map.of("bootstrap.servers", address))) {
            if (arguments[3].equals("delete")) {
                admin.deleteTopics(List.of(topic.name())).all().get();
            } else {
                admin.createTopics(List.of(topic)).all().get();
            }
        }
        if (arguments[3].equals("warm-up")) {
            warmUp(address, topic.name());
        }
    }

    /** Lets the broker's JIT compiler see writes, reads and commits, as that of a real broker has. */
    private static void warmUp(String address, String topic) {
        Map<String, Object> settings = Map.of("bootstrap.servers", address, "group.id", topic);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
                var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(topic));
            var end = Instant.now().plus(WARM_UP_TIME);
            while (Instant.now().isBefore(end)) {
                for (var number = 0; number < WARM_UP_BATCH; number++) {
                    producer.send(new ProducerRecord<>(topic, "customer-" + number, "{}"));
                }
                producer.flush();
                consumer.poll(Duration.ZERO);
                consumer.commitAsync();
            }
        }
    }
}
