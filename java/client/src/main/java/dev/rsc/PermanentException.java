package dev.rsc;

/**
 * Thrown by a handler for a failure that no retry can fix.
 *
 * <p>The message is dead-lettered at once, also if this exception is a cause of the thrown one.
 */
public class PermanentException extends RuntimeException {
    public PermanentException(String message) {
        super(message);
    }

    public PermanentException(String message, Throwable cause) {
        super(message, cause);
    }
}
