package dev.rsc;

/** Publishing failed. If the producer could not start, the reason is the cause. */
public class PublishException extends RscException {
    private final boolean isRetryable;

    public PublishException(String message, boolean isRetryable) {
        super(message);
        this.isRetryable = isRetryable;
    }

    /** Reports a publish that has failed because its producer could not start, or is closed. */
    public PublishException(RuntimeException cause) {
        super("nothing was published: " + cause.getMessage(), cause);
        this.isRetryable = cause instanceof ChildProcessException child && child.isRetryable;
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
