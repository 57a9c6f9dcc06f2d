package dev.rsc;

/** A W3C trace context. Its {@code tracestate} may be {@code null}. */
public record TraceContext(String traceparent, String tracestate) {}
