import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.springframework.kafka.core.DefaultKafkaConsumerFactory;
import org.springframework.kafka.core.DefaultKafkaProducerFactory;
import org.springframework.kafka.core.KafkaTemplate;
import org.springframework.kafka.listener.ConcurrentMessageListenerContainer;
import org.springframework.kafka.listener.ContainerProperties;
import org.springframework.kafka.listener.DefaultErrorHandler;
import org.springframework.kafka.listener.MessageListener;
import org.springframework.util.backoff.ExponentialBackOff;

/** The application on Spring Kafka, with a thread for each partition. */
final class OnSpringKafka extends OnKafka {
    public static void main(String[] arguments) throws Exception {
        new OnSpringKafka().run(arguments[0]);
    }

    @Override
    Publisher publisher() {
        var producers = new DefaultKafkaProducerFactory<>(PRODUCER_SETTINGS, new StringSerializer(), SERIALIZER);
        var template = new KafkaTemplate<>(producers);
        return publisher(message -> template.send(TOPIC, message.key(), message.order()), template::flush);
    }

    @Override
    void consume() {
        MessageListener<String, Order> listener = record -> handle(record.key(), record.value());
        var properties = new ContainerProperties(TOPIC);
        properties.setMessageListener(listener);
        var consumers = new DefaultKafkaConsumerFactory<>(CONSUMER_SETTINGS, new StringDeserializer(), DESERIALIZER);
        var container = new ConcurrentMessageListenerContainer<>(consumers, properties);
        container.setConcurrency(CONCURRENCY);
        // By default, a message is dropped after ten failures. A retry topic would reorder its key.
        var backOff = new ExponentialBackOff(RETRY_DELAY.toMillis(), 2);
        backOff.setMaxInterval(MAX_RETRY_DELAY.toMillis());
        container.setCommonErrorHandler(new DefaultErrorHandler(backOff));
        container.start();
    }
}
