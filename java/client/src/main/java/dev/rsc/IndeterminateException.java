package dev.rsc;

/** The outcome is unknown, so the message may have been published. */
public class IndeterminateException extends PublishException {
    public IndeterminateException(String message) {
        super(message, true);
    }

    @Override
    public boolean mayBePublished() {
        return true;
    }
}
