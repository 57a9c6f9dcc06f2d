package dev.rsc;

/** The message lacks a key or a stream, is too large or empty, cannot be encoded, or uses a reserved field name. */
public class InvalidMessageException extends PublishException {
    public InvalidMessageException(String message) {
        super(message, false);
    }
}
