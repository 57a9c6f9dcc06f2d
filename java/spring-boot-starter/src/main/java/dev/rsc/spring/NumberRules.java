package dev.rsc.spring;

import java.math.BigDecimal;
import java.math.BigInteger;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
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
    private static final Set<Class<?>> INTEGER_TYPES = Set.of(
            byte.class, short.class, int.class, long.class, Byte.class, Short.class, Integer.class, Long.class,
            BigInteger.class, AtomicInteger.class, AtomicLong.class);
    /** Jackson's limit on the length of a number. Expanding a short text such as 1e999999999 would take minutes. */
    private static final int MAX_DIGITS = 1_000;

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

    /** Returns the element type of an array of primitives, which has one deserializer for all, or else the type. */
    static Class<?> scalarOf(Class<?> type) {
        return type.isArray() && type.getComponentType().isPrimitive() ? type.getComponentType() : type;
    }

    static boolean isInteger(Class<?> type) {
        return INTEGER_TYPES.contains(scalarOf(type));
    }

    /** An application's own deserializer must get a number as it was written. */
    static boolean isJacksons(Object deserializer) {
        var name = deserializer.getClass().getName();
        return name.startsWith("com.fasterxml.jackson.") || name.startsWith("tools.jackson.");
    }

    /** Returns the integer that equals the number, if there is one. */
    static Optional<BigInteger> toInteger(BigDecimal number) {
        var stripped = number.stripTrailingZeros();
        var digits = (long) stripped.precision() - stripped.scale();
        var isWhole = stripped.scale() <= 0 && digits <= MAX_DIGITS;
        return isWhole ? Optional.of(stripped.toBigIntegerExact()) : Optional.empty();
    }
}
