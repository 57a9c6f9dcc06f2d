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
import java.math.BigInteger;
import java.util.Set;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Lets a mapper that refuses floating-point numbers for integer types read those without a fraction, such as 20.0.
 *
 * <p>Jackson itself either refuses them all, or reads 19.99 as 19. Python writes 20.0 for the result of a division.
 */
final class WholeNumbers extends BeanDeserializerModifier {
    private static final long serialVersionUID = 1L;
    private static final Set<Class<?>> INTEGER_TYPES = Set.of(
            byte.class, short.class, int.class, long.class, Byte.class, Short.class, Integer.class, Long.class,
            BigInteger.class, AtomicInteger.class, AtomicLong.class);
    /** Jackson's limit on the length of a number. Expanding a short text such as 1e999999999 would take minutes. */
    private static final int MAX_DIGITS = 1_000;

    static boolean isInteger(Class<?> type) {
        return INTEGER_TYPES.contains(type);
    }

    @Override
    public JsonDeserializer<?> modifyDeserializer(
            DeserializationConfig config, BeanDescription description, JsonDeserializer<?> deserializer) {
        return isInteger(description.getBeanClass()) ? new Deserializer(deserializer) : deserializer;
    }

    /** An array of primitives does not use the deserializer of its elements. */
    @Override
    public JsonDeserializer<?> modifyArrayDeserializer(
            DeserializationConfig config, ArrayType type, BeanDescription bean, JsonDeserializer<?> deserializer) {
        var element = type.getContentType().getRawClass();
        return element.isPrimitive() && isInteger(element) ? new Deserializer(deserializer) : deserializer;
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
            if (!parser.hasToken(JsonToken.VALUE_NUMBER_FLOAT)) {
                copy.copyCurrentStructure(parser);
                return;
            }
            var number = parser.getDecimalValue().stripTrailingZeros();
            var digits = (long) number.precision() - number.scale();
            if (number.scale() <= 0 && digits <= MAX_DIGITS) {
                copy.writeNumber(number.toBigIntegerExact());
            } else {
                copy.writeNumber(number);
            }
        }
    }
}
