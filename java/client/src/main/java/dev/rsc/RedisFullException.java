package dev.rsc;

/** The stream's backlog is too large, or Redis has reached {@code maxmemory}. The message was not written. */
public class RedisFullException extends PublishException {
    public RedisFullException(String message, boolean isRetryable) {
        super(message, isRetryable);
    }
}
