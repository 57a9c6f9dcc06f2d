package dev.rsc;

/** No coordinator could answer, or the user has reached its rate limit. A later call may succeed. */
public class CoordinatorException extends RscException {
    public CoordinatorException(String message) {
        super(message);
    }
}
