package dev.rsc;

/**
 * Whether a client can do its work. Failing messages do not affect it.
 *
 * @param reason why it is not ready, or {@code null}
 */
public record Readiness(boolean isReady, String reason) {}
