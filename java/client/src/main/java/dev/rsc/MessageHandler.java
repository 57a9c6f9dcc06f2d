package dev.rsc;

/** Handles one message, on a thread that is interrupted if the call is cancelled. */
@FunctionalInterface
public interface MessageHandler<T> {
    /**
     * Returning acknowledges the message. Java discards the value of a lambda, so wait for a future or a
     * {@code Mono} in the handler, as with {@code join} or {@code block}.
     *
     * @throws Exception to fail the attempt; see also {@link PermanentException} and {@link DeclinedException}
     */
    void handle(Message<T> message) throws Exception;
}
