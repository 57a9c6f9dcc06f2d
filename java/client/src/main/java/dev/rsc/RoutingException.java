package dev.rsc;

/** The routing has expired or is denied, or the message's shard does not exist. */
public class RoutingException extends PublishException {
    public RoutingException(String message, boolean isRetryable) {
        super(message, isRetryable);
    }
}
