package dev.rsc;

/** The base class of the exceptions that this library throws. */
public class RscException extends RuntimeException {
    public RscException(String message) {
        super(message);
    }

    public RscException(String message, Throwable cause) {
        super(message, cause);
    }
}
