package dev.rsc;

import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.StringJoiner;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.slf4j.MDC;

/** One call of a handler, from its frame until its thread has left the handler. */
final class Call implements Runnable {
    static final String DONE = "done";
    static final Map<String, Long> NOT_STARTED = Map.of("declined", 0L);

    /** A message is declined for this long while an abandoned call still runs its key. */
    private static final Map<String, Long> KEY_IS_TAKEN = Map.of("declined", 500L);

    private static final int MAX_ERROR_LENGTH = 4_096;
    /** The causes of an exception are followed this far, in case they have a cycle. */
    private static final int MAX_CAUSES = 16;
    /** The running calls that no child knows of any longer. A child keeps all others apart itself. */
    private static final Set<Call> ABANDONED = ConcurrentHashMap.newKeySet();

    /** It is boxed in advance, so that removing the call from a map needs no memory. */
    final Long id;

    final List<Delivery> deliveries;
    private final Child child;
    private final RscConsumer.Receiver receiver;
    /** In milliseconds of {@link Child#now}. */
    private final long startBy;
    private volatile Cancellation cancellation;
    /** It is set only while the handler runs, so that no interrupt reaches the thread's next call. */
    private Thread thread;

    Call(Child child, RscConsumer.Receiver receiver, long id, long startBy, List<Delivery> deliveries) {
        this.id = id;
        this.deliveries = deliveries;
        this.child = child;
        this.receiver = receiver;
        this.startBy = startBy;
    }

    Cancellation cancellation() {
        return cancellation;
    }

    synchronized boolean runsOnCurrentThread(RscConsumer.Receiver consumer) {
        return receiver == consumer && thread == Thread.currentThread();
    }

    /** Interrupts the handler, or keeps it from starting. Returns whether it is running. */
    synchronized boolean cancel(Cancellation reason) {
        if (cancellation == null) {
            cancellation = reason;
        }
        // A call that has not started is declined instead, so that it does not count as a failure.
        if (thread != null) {
            // If the outcome came first, the child would acknowledge the message of a handler that has only given up.
            if (!child.hasFailed()) {
                child.send("aborted", Map.of("call", id));
            }
            thread.interrupt();
        }
        return thread != null;
    }

    /** Like {@link #cancel}, and keeps this process from starting the call's keys until it has returned. */
    synchronized void abandon(Cancellation reason) {
        if (cancel(reason)) {
            ABANDONED.add(this);
        }
    }

    @Override
    public void run() {
        try {
            child.endCall(this, attempt());
        } catch (Throwable error) {
            fail(error);
        }
    }

    void fail(Throwable error) {
        child.failCall(this, error);
    }

    private Object attempt() {
        if (!ABANDONED.isEmpty() && ABANDONED.stream().anyMatch(this::overlaps)) {
            return KEY_IS_TAKEN;
        }
        if (!begin()) {
            return NOT_STARTED;
        }
        try {
            receiver.handler().handle(this);
            return DONE;
        } catch (Throwable error) {
            return outcomeOf(error);
        } finally {
            end();
            // The thread's next call must not log with this one's trace ID.
            MDC.clear();
        }
    }

    /** After a freeze, the frame that cancels this call may not have been read yet. */
    private synchronized boolean begin() {
        var isInTime = Child.now() < startBy;
        if (cancellation == null && !child.hasFailed() && isInTime) {
            thread = Thread.currentThread();
        }
        return thread != null;
    }

    private synchronized void end() {
        thread = null;
        Thread.interrupted();
        // Only a cancelled call can be abandoned. Hashing a locked object makes the JVM allocate a monitor for it.
        if (cancellation != null) {
            ABANDONED.remove(this);
        }
    }

    private boolean overlaps(Call other) {
        if (!receiver.stream().equals(other.receiver.stream()) || !receiver.group().equals(other.receiver.group())) {
            return false;
        }
        var isInShardOrder = receiver.isInShardOrder() || other.receiver.isInShardOrder();
        for (var own : deliveries) {
            if (other.deliveries.stream().anyMatch(theirs -> overlap(own, theirs, isInShardOrder))) {
                return true;
            }
        }
        return false;
    }

    private static boolean overlap(Delivery one, Delivery other, boolean isInShardOrder) {
        if (isInShardOrder || one.key() == null || other.key() == null) {
            return one.shard() == other.shard();
        }
        return Arrays.equals(one.key(), other.key());
    }

    /** Returns an exception and its causes. */
    static List<Throwable> chainOf(Throwable error) {
        return Stream.iterate(error, Objects::nonNull, Throwable::getCause).limit(MAX_CAUSES).toList();
    }

    private Object outcomeOf(Throwable error) {
        var chain = chainOf(error);
        var isPermanent = chain.stream().anyMatch(PermanentException.class::isInstance);
        for (var link : chain) {
            if (link instanceof DeclinedException declined && !isPermanent) {
                return Map.of("declined", Math.max(0, TimeUnit.MILLISECONDS.convert(declined.delay())));
            }
        }
        // The outcome of a cancelled call does not count, so no line will be about it.
        if (cancellation == null) {
            child.log.rememberFailure(receiver.stream(), receiver.group(), deliveries, error);
        }
        var text = describe(chain);
        var shortened = text.substring(0, Math.min(text.length(), MAX_ERROR_LENGTH));
        return Map.of(isPermanent ? "permanent" : "failed", shortened);
    }

    /** A wrapper often repeats the message of its cause, as Spring's do for an SQL error. */
    private static String describe(List<Throwable> chain) {
        var text = new StringJoiner(": ");
        for (var link : chain) {
            var message = messageOf(link);
            var isNew = message != null && !text.toString().contains(message);
            text.add(link.getClass().getSimpleName());
            if (isNew) {
                text.add(message);
            }
        }
        return text.toString();
    }

    private static String messageOf(Throwable error) {
        try {
            return error.getMessage();
        } catch (RuntimeException unreadable) {
            return null;
        }
    }
}
