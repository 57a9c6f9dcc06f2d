package billing;

import com.fasterxml.jackson.annotation.JsonSubTypes;
import com.fasterxml.jackson.annotation.JsonTypeInfo;

@JsonTypeInfo(use = JsonTypeInfo.Id.NAME, property = "type")
@JsonSubTypes({
    @JsonSubTypes.Type(name = "priced", value = OrderEvent.Priced.class),
    @JsonSubTypes.Type(name = "cancelled", value = OrderEvent.Cancelled.class)
})
sealed interface OrderEvent {
    String STREAM = "order-events";

    record Priced(String orderId, long cents) implements OrderEvent {}

    record Cancelled(String orderId) implements OrderEvent {}
}
