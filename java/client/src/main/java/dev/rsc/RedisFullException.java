package dev.rsc;

/** Redis has reached {@code maxmemory}. The message was not written. */
public class RedisFullException extends PublishException {
    public RedisFullException(String message, boolean isRetryable) {
        super(message, isRetryable);
    }
}
