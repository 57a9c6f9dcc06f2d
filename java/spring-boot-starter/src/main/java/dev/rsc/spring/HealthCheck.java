package dev.rsc.spring;

import dev.rsc.ConfigException;
import dev.rsc.RscProducer;
import java.util.Map;

/** Decides what the health indicator of either version of Boot reports. */
final class HealthCheck implements AutoCloseable {
    /** A producer needs a stream's name, although this one never looks for it. */
    private static final String ANY_STREAM = "health";

    private final RscListenerRegistry listeners;
    private final Clients clients;
    private RscProducer prober;
    /** A later outage does not reset it, because that would make all replicas unready at once. */
    private volatile boolean haveServersAnswered;

    HealthCheck(RscListenerRegistry listeners, Clients clients) {
        this.listeners = listeners;
        this.clients = clients;
    }

    /** Returns nothing if the application is healthy. */
    Map<String, String> problems() {
        // A listener that has started has reached the servers.
        if (listeners.hasListeners() || !listeners.isAutoStartup() || haveServersAnswered) {
            return listeners.problems();
        }
        // An unready application gets no requests, so it cannot wait for its first publish.
        try {
            var readiness = prober().serverReadiness();
            if (!readiness.isReady()) {
                return Map.of("servers", readiness.reason());
            }
        } catch (ConfigException error) {
            return Map.of("servers", error.getMessage());
        }
        haveServersAnswered = true;
        return Map.of();
    }

    private synchronized RscProducer prober() {
        if (prober == null) {
            prober = clients.producer(ANY_STREAM);
        }
        return prober;
    }

    @Override
    public synchronized void close() {
        if (prober != null) {
            prober.close();
        }
    }
}
