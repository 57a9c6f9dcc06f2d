package dev.rsc;

/** The coordinator rejected the credentials. */
public class AuthenticationException extends RejectedException {
    public AuthenticationException(String message) {
        super(message);
    }
}
