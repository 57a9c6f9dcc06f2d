package dev.rsc.spring;

import dev.rsc.WholeNumbers;
import tools.jackson.core.JsonParser;
import tools.jackson.core.JsonToken;
import tools.jackson.databind.BeanDescription;
import tools.jackson.databind.DeserializationConfig;
import tools.jackson.databind.DeserializationContext;
import tools.jackson.databind.ValueDeserializer;
import tools.jackson.databind.deser.ValueDeserializerModifier;
import tools.jackson.databind.deser.std.DelegatingDeserializer;
import tools.jackson.databind.jsontype.TypeDeserializer;
import tools.jackson.databind.type.ArrayType;
import tools.jackson.databind.util.TokenBuffer;

/** Does for Jackson 3 what {@link WholeNumbers} does, and treats a missing primitive as null. */
final class Jackson3Numbers extends ValueDeserializerModifier {
    private static final long serialVersionUID = 1L;

    @Override
    public ValueDeserializer<?> modifyDeserializer(
            DeserializationConfig config, BeanDescription.Supplier description, ValueDeserializer<?> deserializer) {
        return modify(description.getBeanClass(), deserializer);
    }

    @Override
    public ValueDeserializer<?> modifyArrayDeserializer(
            DeserializationConfig config,
            ArrayType type,
            BeanDescription.Supplier description,
            ValueDeserializer<?> deserializer) {
        return modify(type.getRawClass(), deserializer);
    }

    private static ValueDeserializer<?> modify(Class<?> type, ValueDeserializer<?> deserializer) {
        var isAffected = (WholeNumbers.isInteger(type) || type.isPrimitive()) && WholeNumbers.isJacksons(deserializer);
        return isAffected ? new Deserializer(deserializer) : deserializer;
    }

    private static final class Deserializer extends DelegatingDeserializer {
        Deserializer(ValueDeserializer<?> delegate) {
            super(delegate);
        }

        @Override
        protected ValueDeserializer<?> newDelegatingInstance(ValueDeserializer<?> delegate) {
            return new Deserializer(delegate);
        }

        @Override
        public Object deserialize(JsonParser parser, DeserializationContext context) {
            return super.deserialize(withIntegers(parser, context), context);
        }

        @Override
        public Object deserializeWithType(JsonParser parser, DeserializationContext context, TypeDeserializer types) {
            return super.deserializeWithType(withIntegers(parser, context), context, types);
        }

        /** Jackson 3.3 gives a missing primitive 0, even if it refuses null. */
        @Override
        public Object getAbsentValue(DeserializationContext context) {
            return handledType().isPrimitive() ? getNullValue(context) : super.getAbsentValue(context);
        }

        /** Returns a parser at the start of the current value, in which each whole number is an integer. */
        private JsonParser withIntegers(JsonParser parser, DeserializationContext context) {
            var mayHaveFloats = parser.hasToken(JsonToken.VALUE_NUMBER_FLOAT) || parser.hasToken(JsonToken.START_ARRAY);
            if (!mayHaveFloats || !WholeNumbers.isInteger(handledType())) {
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
            return copy.asParserOnFirstToken(context);
        }

        private static void copyValue(JsonParser parser, TokenBuffer copy) {
            var isFloat = parser.hasToken(JsonToken.VALUE_NUMBER_FLOAT);
            var integer = isFloat ? WholeNumbers.toInteger(parser.getDecimalValue()).orElse(null) : null;
            if (integer == null) {
                copy.copyCurrentStructure(parser);
            } else {
                copy.writeNumber(integer);
            }
        }
    }
}
