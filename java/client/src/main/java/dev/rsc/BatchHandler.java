package dev.rsc;

import java.util.List;

/** Handles several messages, of which those with the same key are in order. */
@FunctionalInterface
public interface BatchHandler<T> {
    /**
     * Returning acknowledges all the messages.
     *
     * @throws Exception to fail the batch, which is then halved until the faulty messages are alone
     */
    void handle(List<Message<T>> messages) throws Exception;
}
