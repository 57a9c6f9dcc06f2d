package dev.rsc;

import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.databind.BeanDescription;
import com.fasterxml.jackson.databind.DeserializationConfig;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.JsonDeserializer;
import com.fasterxml.jackson.databind.deser.BeanDeserializerModifier;
import com.fasterxml.jackson.databind.deser.std.DelegatingDeserializer;
import com.fasterxml.jackson.databind.jsontype.TypeDeserializer;
import com.fasterxml.jackson.databind.type.ArrayType;
import com.fasterxml.jackson.databind.util.TokenBuffer;
import java.io.IOException;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Lets a mapper that refuses floating-point numbers for integer types read those without a fraction, such as 20.0.
 *
 * <p>Jackson itself either refuses them all, or reads 19.99 as 19. Python writes 20.0 for the result of a division.
 *
 * <p>It is public only for the Spring starter, and can change in any release.
 */
public final class WholeNumbers extends BeanDeserializerModifier {
    private static final long serialVersionUID = 1L;
    private static final Set<Class<?>> INTEGER_TYPES = Set.of(
            byte.class, short.class, int.class, long.class, Byte.class, Short.class, Integer.class, Long.class,
            BigInteger.class, AtomicInteger.class, AtomicLong.class);
    /** Jackson's limit on the length of a number. Expanding a short text such as 1e999999999 would take minutes. */
    private static final int MAX_DIGITS = 1_000;

    /** Creates the modifier. */
    public WholeNumbers() {}

    /** Returns the element type of an array of primitives, which has one deserializer for all, or else the type. */
    public static Class<?> scalarOf(Class<?> type) {
        return type.isArray() && type.getComponentType().isPrimitive() ? type.getComponentType() : type;
    }

    /** Returns whether the {@link #scalarOf scalar} of a type holds only integers. */
    public static boolean isInteger(Class<?> type) {
        return INTEGER_TYPES.contains(scalarOf(type));
    }

    /** Returns false for an application's own deserializer, which must get a number as it was written. */
    public static boolean isJacksons(Object deserializer) {
        var name = deserializer.getClass().getName();
        return name.startsWith("com.fasterxml.jackson.") || name.startsWith("tools.jackson.");
    }

    /** Returns the integer that equals the number, if there is one. */
    public static Optional<BigInteger> toInteger(BigDecimal number) {
        var stripped = number.stripTrailingZeros();
        var digits = (long) stripped.precision() - stripped.scale();
        var isWhole = stripped.scale() <= 0 && digits <= MAX_DIGITS;
        return isWhole ? Optional.of(stripped.toBigIntegerExact()) : Optional.empty();
    }

    @Override
    public JsonDeserializer<?> modifyDeserializer(
            DeserializationConfig config, BeanDescription description, JsonDeserializer<?> deserializer) {
        return modify(description.getBeanClass(), deserializer);
    }

    @Override
    public JsonDeserializer<?> modifyArrayDeserializer(
            DeserializationConfig config, ArrayType type, BeanDescription bean, JsonDeserializer<?> deserializer) {
        return modify(type.getRawClass(), deserializer);
    }

    private static JsonDeserializer<?> modify(Class<?> type, JsonDeserializer<?> deserializer) {
        return isInteger(type) && isJacksons(deserializer) ? new Deserializer(deserializer) : deserializer;
    }

    private static final class Deserializer extends DelegatingDeserializer {
        private static final long serialVersionUID = 1L;

        Deserializer(JsonDeserializer<?> delegate) {
            super(delegate);
        }

        @Override
        protected JsonDeserializer<?> newDelegatingInstance(JsonDeserializer<?> delegate) {
            return new Deserializer(delegate);
        }

        @Override
        public Object deserialize(JsonParser parser, DeserializationContext context) throws IOException {
            return super.deserialize(withIntegers(parser, context), context);
        }

        @Override
        public Object deserializeWithType(JsonParser parser, DeserializationContext context, TypeDeserializer types)
                throws IOException {
            return super.deserializeWithType(withIntegers(parser, context), context, types);
        }

        /** Returns a parser at the start of the current value, in which each whole number is an integer. */
        private static JsonParser withIntegers(JsonParser parser, DeserializationContext context) throws IOException {
            if (!parser.hasToken(JsonToken.VALUE_NUMBER_FLOAT) && !parser.hasToken(JsonToken.START_ARRAY)) {
                return parser;
            }
            var copy = context.bufferForInputBuffering(parser);
            if (parser.hasToken(JsonToken.START_ARRAY)) {
                copy.writeStartArray();
                while (parser.nextToken() != JsonToken.END_ARRAY) {
                    copyValue(parser, copy);
                }
                copy.writeEndArray();
            } else {
                copyValue(parser, copy);
            }
            return copy.asParserOnFirstToken();
        }

        private static void copyValue(JsonParser parser, TokenBuffer copy) throws IOException {
            var isFloat = parser.hasToken(JsonToken.VALUE_NUMBER_FLOAT);
            var integer = isFloat ? toInteger(parser.getDecimalValue()).orElse(null) : null;
            if (integer == null) {
                copy.copyCurrentStructure(parser);
            } else {
                copy.writeNumber(integer);
            }
        }
    }
}
