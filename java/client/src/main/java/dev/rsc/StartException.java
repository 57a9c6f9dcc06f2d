package dev.rsc;

/** A server cannot be reached, lacks the stream or group, or Redis rejects the settings. */
public class StartException extends RscException {
    public StartException(String message) {
        super(message);
    }
}
