package dev.rsc;

/** The metrics of all clients in this process ({@code docs/reference/metrics.md}). */
public final class RscMetrics {
    private RscMetrics() {}

    /** Returns them in the text format of Prometheus. The text is empty while no client is running. */
    public static String prometheusText() {
        return Child.metrics();
    }
}
