package dev.rsc;

import java.util.concurrent.atomic.AtomicLong;

/** The worker of the benchmarks. {@code dev/bench/compare/trial.py} describes its output. */
final class BenchmarkWorker {
    private static final int PROGRESS_EVERY = 1_000;

    record Order(double seconds) {}

    private BenchmarkWorker() {}

    public static void main(String[] arguments) {
        var handled = new AtomicLong();
        var concurrency = Integer.parseInt(System.getenv("CONCURRENCY"));
        RscConsumer.builder("orders", "billing").concurrency(concurrency).start(Order.class, message -> {
            var millis = Math.round(message.payload().seconds() * 1_000);
            if (millis > 0) {
                Thread.sleep(millis);
            }
            var count = handled.incrementAndGet();
            if (count == 1 || count % PROGRESS_EVERY == 0) {
                System.out.println("[\"progress\", " + count + ", " + System.currentTimeMillis() / 1e3 + "]");
            }
        });
    }
}
