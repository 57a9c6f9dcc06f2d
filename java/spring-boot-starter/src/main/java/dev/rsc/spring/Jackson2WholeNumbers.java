package dev.rsc.spring;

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

/** Lets a mapper that refuses floating-point numbers for integer types read those without a fraction, such as 20.0. */
final class Jackson2WholeNumbers extends BeanDeserializerModifier {
    private static final long serialVersionUID = 1L;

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
        var isAffected = NumberRules.isInteger(type) && NumberRules.isJacksons(deserializer);
        return isAffected ? new Deserializer(deserializer) : deserializer;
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
            var integer = isFloat ? NumberRules.toInteger(parser.getDecimalValue()).orElse(null) : null;
            if (integer == null) {
                copy.copyCurrentStructure(parser);
            } else {
                copy.writeNumber(integer);
            }
        }
    }
}
