package dev.rsc;

import com.fasterxml.jackson.databind.JsonNode;
import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReentrantLock;

/** Opens a producer or a group's client in the child on demand, and again after that child has ended. */
final class Connection implements AutoCloseable {
    /** A client in a child. */
    record Session(Child child, long id) {
        void close() {
            child.send("stop", Map.of("client", id));
            child.release();
        }
    }

    private final String type;
    private final Map<String, Object> names;
    private final Settings settings;
    /** Unlike a monitor, it does not pin a virtual thread that waits for the child. */
    private final Lock lock = new ReentrantLock(true);

    private final Set<CompletableFuture<?>> pending = ConcurrentHashMap.newKeySet();
    private Session session;
    private boolean isClosed;

    /** {@code type} and {@code names} make the request that opens the client. */
    Connection(String type, Map<String, Object> names, Settings settings) {
        this.type = type;
        this.names = names;
        this.settings = settings;
    }

    /** Opens the client if necessary. It blocks until then. */
    Session open() {
        lock.lock();
        try {
            if (isClosed) {
                throw new IllegalStateException("the client of " + settings.stream() + " is closed");
            }
            if (session != null && session.child().hasFailed()) {
                session.close();
                session = null;
            }
            if (session == null) {
                session = openSession();
            }
            return session;
        } finally {
            lock.unlock();
        }
    }

    private Session openSession() {
        var body = new HashMap<>(names);
        body.put("settings", settings.encode());
        var child = Child.acquire(settings.program());
        var opened = new Session(child, child.nextId());
        try {
            Wire.await(child.request(opened.id(), type, body));
            return opened;
        } catch (RuntimeException error) {
            opened.close();
            throw error;
        }
    }

    /** Sends a request of this client, for which {@link #close} waits. */
    CompletableFuture<JsonNode> request(String requestType, Map<String, ?> body) {
        var current = open();
        var withClient = new HashMap<String, Object>(body);
        withClient.put("client", current.id());
        var reply = current.child().request(requestType, withClient);
        pending.add(reply);
        return reply.whenComplete((value, error) -> pending.remove(reply));
    }

    @Override
    public void close() {
        Session last;
        lock.lock();
        try {
            isClosed = true;
            last = session;
            session = null;
        } finally {
            lock.unlock();
        }
        // Each caller gets its own failure.
        pending.forEach(reply -> reply.exceptionally(error -> null).join());
        if (last != null) {
            last.close();
        }
    }
}
