package dev.rsc;

/** A payload or a field is missing or has the wrong format. The text never quotes its value. */
public class DecodeException extends RscException {
    public DecodeException(String message) {
        super(message);
    }

    public DecodeException(String message, Throwable cause) {
        super(message, cause);
    }
}
