package dev.rsc.spring;

import java.math.BigDecimal;
import java.math.BigInteger;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.Optional;
import java.util.regex.Pattern;
import org.springframework.boot.context.properties.bind.AbstractBindHandler;
import org.springframework.boot.context.properties.bind.BindContext;
import org.springframework.boot.context.properties.bind.BindHandler;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.source.ConfigurationPropertyName;
import org.springframework.core.env.Environment;

/** Lets {@code rsc.*} have the durations that the rsc command takes and Spring does not, such as {@code 1h 30m}. */
final class RscDurations extends AbstractBindHandler {
    private static final ConfigurationPropertyName PREFIX = ConfigurationPropertyName.of("rsc");
    private static final Pattern PART = Pattern.compile("\\G(\\d[\\d\\s]*(?:\\.\\s*\\d[\\d\\s]*)?)([a-zA-Z\u00b5]+)\\s*");
    private static final BigInteger NANOS_PER_SECOND = BigInteger.valueOf(1_000_000_000);

    private final Environment environment;

    RscDurations(BindHandler parent, Environment environment) {
        super(parent);
        this.environment = environment;
    }

    @Override
    public Object onFailure(ConfigurationPropertyName name, Bindable<?> target, BindContext context, Exception error)
            throws Exception {
        var property = context.getConfigurationProperty();
        if (property != null && PREFIX.isAncestorOf(name) && target.getType().resolve() == Duration.class) {
            var duration = parse(environment.resolvePlaceholders(property.getValue().toString()).strip());
            if (duration.isPresent()) {
                // Otherwise a strict binding would report the property as unknown.
                return onSuccess(name, target, context, duration.get());
            }
        }
        return super.onFailure(name, target, context, error);
    }

    static Optional<Duration> parse(String text) {
        var nanos = BigDecimal.ZERO;
        var parts = PART.matcher(text);
        var end = 0;
        while (parts.find()) {
            var unit = unit(parts.group(2));
            if (unit == null) {
                return Optional.empty();
            }
            var count = new BigDecimal(parts.group(1).replaceAll("\\s", ""));
            nanos = nanos.add(count.multiply(BigDecimal.valueOf(unit.toNanos())));
            end = parts.end();
        }
        var secondsAndNanos = nanos.toBigInteger().divideAndRemainder(NANOS_PER_SECOND);
        if (end == 0 || end < text.length() || secondsAndNanos[0].bitLength() >= Long.SIZE) {
            return Optional.empty();
        }
        return Optional.of(Duration.ofSeconds(secondsAndNanos[0].longValue(), secondsAndNanos[1].longValue()));
    }

    /** Has the units of the crate {@code humantime}, except {@code M}, which means minutes in Spring. */
    private static Duration unit(String name) {
        return switch (name) {
            case "ns", "nsec", "nanos" -> Duration.ofNanos(1);
            case "us", "\u00b5s", "usec" -> ChronoUnit.MICROS.getDuration();
            case "ms", "msec", "millis" -> Duration.ofMillis(1);
            case "s", "sec", "secs", "second", "seconds" -> Duration.ofSeconds(1);
            case "m", "min", "mins", "minute", "minutes" -> Duration.ofMinutes(1);
            case "h", "hr", "hrs", "hour", "hours" -> Duration.ofHours(1);
            case "d", "day", "days" -> Duration.ofDays(1);
            case "w", "wk", "wks", "week", "weeks" -> Duration.ofDays(7);
            case "month", "months" -> Duration.ofSeconds(2_630_016);
            case "y", "yr", "yrs", "year", "years" -> Duration.ofSeconds(31_557_600);
            default -> null;
        };
    }
}
