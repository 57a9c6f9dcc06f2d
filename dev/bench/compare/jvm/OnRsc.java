import dev.rsc.OutgoingMessage;
import dev.rsc.RscConsumer;
import dev.rsc.RscProducer;

/** The application on rsc. */
final class OnRsc extends Application {
    public static void main(String[] arguments) throws Exception {
        new OnRsc().run(arguments[0]);
    }

    @Override
    Publisher publisher() {
        var producer = RscProducer.builder("orders").build();
        return batch -> producer.publishBatch(batch.stream()
                .map(message -> OutgoingMessage.of(message.key(), message.order()))
                .toList());
    }

    @Override
    void consume() {
        RscConsumer.builder("orders", "billing")
                .concurrency(CONCURRENCY)
                .start(Order.class, message -> handle(message.key(), message.payload()));
    }
}
