package dev.rsc;

/** The message is too large or empty, cannot be encoded, or uses a reserved field name. */
public class InvalidMessageException extends PublishException {
    public InvalidMessageException(String message) {
        super(message, false);
    }
}
