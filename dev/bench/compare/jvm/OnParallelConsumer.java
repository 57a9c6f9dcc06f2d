import io.confluent.parallelconsumer.ParallelConsumerOptions;
import io.confluent.parallelconsumer.ParallelStreamProcessor;
import java.time.Duration;
import java.util.List;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The application on Confluent's Parallel Consumer, which publishes with Kafka's own producer. */
final class OnParallelConsumer extends OnKafka {
    // A backlog of busy or failing keys that fills the buffer would hold up all other keys.
    private static final int BUFFERED_MESSAGES =
            Integer.parseInt(System.getenv().getOrDefault("MESSAGE_BUFFER_SIZE", "100000"));

    public static void main(String[] arguments) throws Exception {
        new OnParallelConsumer().run(arguments[0]);
    }

    @Override
    Publisher publisher() {
        var producer = new KafkaProducer<>(PRODUCER_SETTINGS, new StringSerializer(), SERIALIZER);
        return publisher(
                message -> producer.send(new ProducerRecord<>(TOPIC, message.key(), message.order())), producer::flush);
    }

    @Override
    void consume() {
        var options = ParallelConsumerOptions.<String, Order>builder()
                .consumer(new KafkaConsumer<>(CONSUMER_SETTINGS, new StringDeserializer(), DESERIALIZER))
                .ordering(ParallelConsumerOptions.ProcessingOrder.KEY)
                .maxConcurrency(CONCURRENCY)
                .messageBufferSize(BUFFERED_MESSAGES)
                // After a crash, the new owner first repeats what was handled since the last commit.
                .commitInterval(Duration.ofSeconds(1))
                .retryDelayProvider(record -> retryDelay(record.getNumberOfFailedAttempts()))
                .build();
        var processor = ParallelStreamProcessor.createEosStreamProcessor(options);
        processor.subscribe(List.of(TOPIC));
        processor.poll(context -> handle(context.key(), context.value()));
    }

    private static Duration retryDelay(int failures) {
        var millis = RETRY_DELAY.toMillis() * Math.pow(2, failures - 1);
        return Duration.ofMillis((long) Math.min(millis, MAX_RETRY_DELAY.toMillis()));
    }
}
