package dev.rsc;

/** The {@code rsc} child process could not be started, or has ended. */
public class ChildProcessException extends RscException {
    /** A child that has ended is replaced by the next attempt. One that cannot start needs an operator. */
    final boolean isRetryable;

    public ChildProcessException(String message, Throwable cause) {
        this(message, cause, /* isRetryable= */ false);
    }

    private ChildProcessException(String message, Throwable cause, boolean isRetryable) {
        super(message, cause);
        this.isRetryable = isRetryable;
    }

    /** Reports the end of a child that was running. */
    static ChildProcessException ended(String message, Throwable cause) {
        return new ChildProcessException(message, cause, /* isRetryable= */ true);
    }
}
