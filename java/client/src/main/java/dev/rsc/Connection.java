package dev.rsc;

import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReentrantLock;

/** Opens a producer or a group's client in the child on demand, and again after that child has ended. */
final class Connection implements AutoCloseable {
    /** A client in a child. Only a producer uses its {@code stamps}. */
    record Session(Child child, long id, Stamps stamps) {}

    private final String type;
    private final Map<String, Object> names;
    private final Settings settings;
    private final Lock lock = new ReentrantLock(true);

    private final Set<CompletableFuture<?>> pending = ConcurrentHashMap.newKeySet();
    /** It is kept after a failed attempt, so that the next one need not start a process. */
    private Child child;

    private volatile Session session;
    private volatile RscException lastFailure;
    private boolean isClosed;

    /** {@code type} and {@code names} make the request that opens the client. */
    Connection(String type, Map<String, Object> names, Settings settings) {
        this.type = type;
        this.names = names;
        this.settings = settings;
    }

    /** Opens the client if necessary. It blocks until then, and all callers that wait for an attempt share it. */
    Session open() {
        var earlierFailure = lastFailure;
        lock.lock();
        try {
            if (session == null && lastFailure != earlierFailure) {
                throw lastFailure;
            }
            var running = runningChild();
            if (session == null) {
                var opened = new Session(running, running.nextId(), new Stamps());
                Wire.await(running.request(opened.id(), type, openingBody()));
                session = opened;
            }
            return session;
        } catch (RscException error) {
            lastFailure = error;
            throw error;
        } finally {
            lock.unlock();
        }
    }

    /** Like {@link #open}, but does not queue behind other callers if the client is open. */
    Session current() {
        var opened = session;
        return opened == null || opened.child().hasFailed() ? open() : opened;
    }

    /** Checks the servers in a producer's settings, without opening the client. */
    void probe() {
        Wire.await(runningChild().request("probe", openingBody()));
    }

    private Child runningChild() {
        lock.lock();
        try {
            if (isClosed) {
                throw new IllegalStateException("the client of " + settings.stream() + " is closed");
            }
            if (child != null && child.hasFailed()) {
                child.release();
                child = null;
                session = null;
            }
            if (child == null) {
                child = Child.acquire(settings.program());
            }
            return child;
        } finally {
            lock.unlock();
        }
    }

    private Map<String, Object> openingBody() {
        var body = new HashMap<>(names);
        body.put("settings", settings.encode());
        return body;
    }

    /** Sends a request of this client, for which {@link #close} waits. */
    <T> CompletableFuture<T> request(String requestType, Map<String, ?> body) {
        var current = open();
        var withClient = new HashMap<String, Object>(body);
        withClient.put("client", current.id());
        return track(current.child().request(requestType, withClient));
    }

    /** Like {@link #request}, for a producer's call that was made in the session {@code madeIn}. */
    CompletableFuture<PublishCall.Answer> publish(PublishCall call, Session madeIn, Stamps.Stamp stamp) {
        var current = open();
        if (current != madeIn) {
            // The earlier calls have failed with that child, so this one would overtake their retries.
            var reason = "message not published: the rsc child process has ended";
            throw new UnavailableException(reason, /* isRetryable= */ true);
        }
        var id = current.child().nextId();
        return track(current.child().request(id, call.toFrame(id, current.id(), stamp)));
    }

    private <T> CompletableFuture<T> track(CompletableFuture<T> reply) {
        pending.add(reply);
        return reply.whenComplete((value, error) -> pending.remove(reply));
    }

    @Override
    public void close() {
        Session last;
        Child acquired;
        lock.lock();
        try {
            isClosed = true;
            last = session;
            acquired = child;
            child = null;
            session = null;
        } finally {
            lock.unlock();
        }
        // Each caller gets its own failure.
        pending.forEach(reply -> reply.exceptionally(error -> null).join());
        if (last != null) {
            last.child().send("stop", Map.of("client", last.id()));
        }
        if (acquired != null) {
            acquired.release();
        }
    }
}
