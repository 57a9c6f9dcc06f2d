package dev.rsc;

/** Publishing failed. */
public class PublishException extends RscException {
    private final boolean isRetryable;

    public PublishException(String message, boolean isRetryable) {
        super(message);
        this.isRetryable = isRetryable;
    }

    /** Returns whether a retry may succeed without an operator's intervention. */
    public boolean isRetryable() {
        return isRetryable;
    }

    /** Returns whether a retry could create a duplicate. */
    public boolean mayBePublished() {
        return false;
    }
}
