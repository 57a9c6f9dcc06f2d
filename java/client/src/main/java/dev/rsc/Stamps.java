package dev.rsc;

import java.util.LinkedHashSet;
import java.util.SequencedSet;

/**
 * Tells the child when each call of one producer was made, as a count of that producer's failures.
 *
 * <p>The child stops a call's messages whose key has failed since. Calls can overtake each other until they are sent.
 */
final class Stamps {
    /** @param seenByAll the lowest {@code seen} of this call and of all that will be sent after it */
    record Stamp(long seen, long seenByAll) {}

    /** Oldest first. */
    private final SequencedSet<Unsent> unsent = new LinkedHashSet<>();

    private long failures;

    /** Notes a new call. Close the result once the call has been sent or given up. */
    synchronized Unsent begin() {
        var call = new Unsent(failures);
        unsent.add(call);
        return call;
    }

    /** Takes the count from an answer. It must precede the completion of that answer's call. */
    synchronized void noteFailures(long count) {
        failures = Math.max(failures, count);
    }

    /** A call that has been made, and is not yet among the frames for the child. */
    final class Unsent implements AutoCloseable {
        private final long seen;

        private Unsent(long seen) {
            this.seen = seen;
        }

        Stamp stamp() {
            synchronized (Stamps.this) {
                return new Stamp(seen, unsent.getFirst().seen);
            }
        }

        @Override
        public void close() {
            synchronized (Stamps.this) {
                unsent.remove(this);
            }
        }
    }
}
