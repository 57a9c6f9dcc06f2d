package dev.rsc.spring;

import dev.rsc.Codec;
import dev.rsc.DecodeException;
import dev.rsc.JsonCodec;
import java.lang.reflect.Type;
import java.util.Map;
import java.util.Objects;
import java.util.stream.Collectors;
import tools.jackson.core.JacksonException;
import tools.jackson.databind.ObjectMapper;
import tools.jackson.databind.exc.InvalidDefinitionException;
import tools.jackson.databind.exc.MismatchedInputException;

/** Like {@link JsonCodec}, with the Jackson of Boot 4. */
public record Jackson3Codec(ObjectMapper mapper) implements Codec {
    /** Only this class names the type, because Jackson 3 is optional. */
    static Class<ObjectMapper> mapperType() {
        return ObjectMapper.class;
    }

    @Override
    public byte[] encode(Object payload) {
        return mapper.writeValueAsBytes(payload);
    }

    @Override
    public Object decode(byte[] data, Type type) {
        try {
            return mapper.readValue(data, mapper.constructType(type));
        } catch (JacksonException error) {
            var place = error.getPath().isEmpty() ? "the top level" : pathOf(error);
            throw new DecodeException(error.getClass().getSimpleName() + " at " + place + detailOf(error), error);
        }
    }

    /** A map's keys are part of the payload. */
    private static String pathOf(JacksonException error) {
        return error.getPath().stream()
                .map(step -> step.from() instanceof Map ? "a map's value" : step.getDescription())
                .collect(Collectors.joining("->"));
    }

    /** Keep it in step with {@code JsonCodec.detailOf}, which explains it. */
    private String detailOf(JacksonException error) {
        Type failed = null;
        if (error instanceof InvalidDefinitionException invalid) {
            failed = invalid.getType();
        } else if (error instanceof MismatchedInputException mismatched) {
            failed = mismatched.getTargetType();
        }
        try {
            if (failed != null) {
                mapper.readValue("{}", mapper.constructType(failed));
            }
        } catch (JacksonException ofEmpty) {
            if (Objects.equals(ofEmpty.getOriginalMessage(), error.getOriginalMessage())) {
                return ": " + ofEmpty.getOriginalMessage();
            }
        }
        return "";
    }
}
