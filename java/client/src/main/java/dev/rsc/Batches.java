package dev.rsc;

/**
 * The batches that a handler takes. A consumer does not wait for a batch to fill.
 *
 * @param maxMessages the most messages in one call
 * @param perKey whether each call gets the waiting messages of only one key
 */
public record Batches(int maxMessages, boolean perKey) {
    /** @throws ConfigException unless {@code maxMessages} is positive */
    public Batches {
        if (maxMessages < 1) {
            throw new ConfigException("maxMessages must be positive");
        }
    }

    /** Returns batches of any keys. One call runs at a time, unless {@code concurrency} is set. */
    public static Batches of(int maxMessages) {
        return new Batches(maxMessages, false);
    }

    /** Returns batches of one key each. They cannot be combined with shard order. */
    public static Batches perKey(int maxMessages) {
        return new Batches(maxMessages, true);
    }
}
