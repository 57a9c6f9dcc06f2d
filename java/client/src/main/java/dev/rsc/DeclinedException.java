package dev.rsc;

import java.time.Duration;
import java.util.Objects;

/**
 * Thrown by a handler to have the message delivered again after a delay, without counting a delivery.
 *
 * <p>Later messages with the same key wait, and the handler is free for other keys. The shard's next owner delivers
 * the message immediately. It also applies as a cause of the thrown exception.
 */
public class DeclinedException extends RuntimeException {
    private final Duration delay;

    public DeclinedException(Duration delay) {
        super("the handler declined the message");
        this.delay = Objects.requireNonNull(delay, "delay");
    }

    public Duration delay() {
        return delay;
    }
}
