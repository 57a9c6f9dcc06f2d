package dev.rsc;

/** Redis is unreachable. The message was not written. */
public class UnavailableException extends PublishException {
    public UnavailableException(String message, boolean isRetryable) {
        super(message, isRetryable);
    }
}
