package dev.rsc;

/** The coordinator rejected the client or its request, for example for an unknown stream. */
public class RejectedException extends RscException {
    public RejectedException(String message) {
        super(message);
    }
}
