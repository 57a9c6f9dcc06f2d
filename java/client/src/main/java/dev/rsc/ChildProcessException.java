package dev.rsc;

/** The {@code rsc} child process could not be started, or has ended. */
public class ChildProcessException extends RscException {
    public ChildProcessException(String message, Throwable cause) {
        super(message, cause);
    }
}
