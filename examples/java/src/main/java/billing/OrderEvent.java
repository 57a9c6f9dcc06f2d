package billing;

import com.fasterxml.jackson.annotation.JsonSubTypes;
import com.fasterxml.jackson.annotation.JsonTypeInfo;
import java.util.UUID;

@JsonTypeInfo(use = JsonTypeInfo.Id.NAME, property = "type")
@JsonSubTypes({
    @JsonSubTypes.Type(name = "placed", value = OrderEvent.Placed.class),
    @JsonSubTypes.Type(name = "cancelled", value = OrderEvent.Cancelled.class)
})
sealed interface OrderEvent {
    UUID eventId();

    record Placed(UUID eventId, String orderId, long cents) implements OrderEvent {}

    record Cancelled(UUID eventId, String orderId) implements OrderEvent {}
}
