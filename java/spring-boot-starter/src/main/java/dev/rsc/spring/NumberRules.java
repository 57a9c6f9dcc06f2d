package dev.rsc.spring;

import java.util.Map;
import java.util.Optional;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;

/**
 * How either version of Jackson reads the numbers of a payload.
 *
 * <p>Jackson's defaults read 19.99 into a {@code long} as 19, and can read null as 0. Payloads follow the stricter
 * rules of {@link dev.rsc.JsonCodec#JsonCodec()}, unless the application has a property for the feature.
 *
 * @param acceptsFloats Jackson's feature {@code ACCEPT_FLOAT_AS_INT}
 * @param refusesNull Jackson's feature {@code FAIL_ON_NULL_FOR_PRIMITIVES}
 */
record NumberRules(boolean acceptsFloats, boolean refusesNull) {
    /** The first prefix that has a property for a feature decides it. */
    static NumberRules of(Binder properties, String... prefixes) {
        var acceptsFloats = feature(properties, prefixes, "AcceptFloatAsInt");
        var refusesNull = feature(properties, prefixes, "FailOnNullForPrimitives");
        return new NumberRules(acceptsFloats.orElse(false), refusesNull.orElse(true));
    }

    /** Boot takes a feature's name in any case, and with any separators. */
    private static Optional<Boolean> feature(Binder properties, String[] prefixes, String name) {
        for (var prefix : prefixes) {
            var features = properties.bind(prefix + ".deserialization", Bindable.mapOf(String.class, Boolean.class));
            for (var feature : features.orElse(Map.of()).entrySet()) {
                if (feature.getKey().replaceAll("\\P{Alpha}", "").equalsIgnoreCase(name)) {
                    return Optional.ofNullable(feature.getValue());
                }
            }
        }
        return Optional.empty();
    }
}
