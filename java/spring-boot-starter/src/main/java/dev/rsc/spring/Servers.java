package dev.rsc.spring;

import dev.rsc.BatchHandler;
import dev.rsc.ClientBuilder;
import java.util.List;

/** Gives each client its addresses and credentials. */
interface Servers {
    void connect(ClientBuilder<?> builder);

    /** Returns the handler that a listener's consumer calls. */
    default BatchHandler<Object> intercept(BatchHandler<Object> handler) {
        return handler;
    }

    /** Runs before the listeners start. */
    default void prepare(List<Listener> listeners) {}
}
