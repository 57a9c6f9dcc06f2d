package dev.rsc.spring;

import dev.rsc.RscMetrics;
import io.micrometer.core.instrument.FunctionCounter;
import io.micrometer.core.instrument.Gauge;
import io.micrometer.core.instrument.Meter;
import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.Tags;
import io.micrometer.core.instrument.binder.MeterBinder;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import org.slf4j.LoggerFactory;

/**
 * Copies the child process's counters and gauges to Micrometer: {@code rsc_client_shards} becomes {@code
 * rsc.client.shards}. The timers of {@link Observations} take the place of its histograms.
 */
final class ClientMeters implements MeterBinder, AutoCloseable {
    private static final Duration INTERVAL = Duration.ofSeconds(5);
    private static final Pattern TYPE = Pattern.compile("^# TYPE (\\w+) (counter|gauge)$", Pattern.MULTILINE);
    private static final Pattern SAMPLE = Pattern.compile("^(\\w+)(?:\\{(.*)})? (\\S+)$", Pattern.MULTILINE);
    private static final Pattern LABEL = Pattern.compile("(\\w+)=\"((?:[^\"\\\\]++|\\\\.)*+)\"");

    private record Series(String name, Tags tags, boolean isCounter) {}

    private final ScheduledExecutorService poller = Executors.newSingleThreadScheduledExecutor(task -> {
        var thread = new Thread(task, "rsc-metrics");
        thread.setDaemon(true);
        return thread;
    });

    @Override
    public void bindTo(MeterRegistry registry) {
        var values = new ConcurrentHashMap<Series, Double>();
        var meters = new HashMap<Series, Meter>();
        Runnable copy = () -> {
            var current = parse(RscMetrics.prometheusText());
            values.putAll(current);
            for (var series : List.copyOf(meters.keySet())) {
                if (!current.containsKey(series)) {
                    registry.remove(meters.remove(series));
                    values.remove(series);
                }
            }
            current.keySet()
                    .forEach(series -> meters.computeIfAbsent(series, added -> register(added, values, registry)));
        };
        Runnable guarded = () -> {
            try {
                copy.run();
            } catch (RuntimeException error) {
                LoggerFactory.getLogger(ClientMeters.class).warn("failed to copy the client's metrics", error);
            }
        };
        poller.scheduleWithFixedDelay(guarded, INTERVAL.toMillis(), INTERVAL.toMillis(), TimeUnit.MILLISECONDS);
    }

    private static Meter register(Series series, Map<Series, Double> values, MeterRegistry registry) {
        var name = series.name().replaceAll("_total$", "").replace('_', '.');
        if (series.isCounter()) {
            return FunctionCounter.builder(name, values, all -> all.getOrDefault(series, 0.0))
                    .tags(series.tags())
                    .register(registry);
        }
        return Gauge.builder(name, () -> values.get(series)).tags(series.tags()).register(registry);
    }

    private static Map<Series, Double> parse(String text) {
        var types = TYPE.matcher(text).results()
                .collect(Collectors.toMap(type -> type.group(1), type -> type.group(2)));
        var samples = new HashMap<Series, Double>();
        SAMPLE.matcher(text).results().filter(sample -> types.containsKey(sample.group(1))).forEach(sample -> {
            var tags = Tags.empty();
            for (var label : LABEL.matcher(Objects.toString(sample.group(2), "")).results().toList()) {
                tags = tags.and(label.group(1), label.group(2));
            }
            var series = new Series(sample.group(1), tags, types.get(sample.group(1)).equals("counter"));
            samples.put(series, Double.valueOf(sample.group(3).replace("inf", "Infinity")));
        });
        return samples;
    }

    @Override
    public void close() {
        poller.shutdownNow();
    }
}
