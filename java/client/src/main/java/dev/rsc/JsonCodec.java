package dev.rsc;

import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JsonMappingException;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.ObjectReader;
import com.fasterxml.jackson.databind.SerializationFeature;
import com.fasterxml.jackson.databind.exc.InvalidDefinitionException;
import com.fasterxml.jackson.databind.exc.MismatchedInputException;
import com.fasterxml.jackson.databind.json.JsonMapper;
import com.fasterxml.jackson.databind.module.SimpleModule;
import com.fasterxml.jackson.databind.util.ClassUtil;
import com.fasterxml.jackson.datatype.jsr310.JavaTimeModule;
import java.io.IOException;
import java.lang.reflect.Type;
import java.util.ArrayList;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Collectors;

/** Stores payloads as JSON, which the clients of the other languages read and write too. It is the default. */
public final class JsonCodec implements Codec {
    static final JsonCodec DEFAULT = new JsonCodec();

    private final ObjectMapper mapper;
    /** It has one reader for each of the application's payload types. */
    private final Map<Type, ObjectReader> readers = new ConcurrentHashMap<>();

    /**
     * Ignores unknown properties, and writes times in ISO 8601.
     *
     * <p>It refuses a fraction for an integer, null for a primitive, and a payload that lacks a primitive component of
     * a record. Jackson's defaults would give the handler a truncated number or 0 instead.
     */
    public JsonCodec() {
        this(JsonMapper.builder()
                .addModule(new JavaTimeModule())
                .addModule(new SimpleModule(WholeNumbers.class.getName()).setDeserializerModifier(new WholeNumbers()))
                .disable(DeserializationFeature.ACCEPT_FLOAT_AS_INT)
                .enable(DeserializationFeature.FAIL_ON_NULL_FOR_PRIMITIVES)
                .disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES)
                .disable(SerializationFeature.WRITE_DATES_AS_TIMESTAMPS)
                .build());
    }

    public JsonCodec(ObjectMapper mapper) {
        this.mapper = mapper;
    }

    @Override
    public byte[] encode(Object payload) throws IOException {
        return mapper.writeValueAsBytes(payload);
    }

    @Override
    public Object decode(byte[] data, Type type) throws IOException {
        try {
            return readers.computeIfAbsent(type, this::createReader).readValue(data);
        } catch (JsonMappingException error) {
            var place = error.getPath().isEmpty() ? "the top level" : pathOf(error);
            var detail = adviceOn(error).orElseGet(() -> detailOf(error));
            throw new DecodeException(error.getClass().getSimpleName() + " at " + place + detail, error);
        }
    }

    private ObjectReader createReader(Type type) {
        return mapper.readerFor(mapper.constructType(type)).with(DeserializationFeature.FAIL_ON_TRAILING_TOKENS);
    }

    /** A map's keys are part of the payload. */
    private static String pathOf(JsonMappingException error) {
        return error.getPath().stream()
                .map(step -> step.getFrom() instanceof Map ? "a map's value" : step.getDescription())
                .collect(Collectors.joining("->"));
    }

    /** Says which type to declare, if the value does not fit a primitive or an integer. */
    private static Optional<String> adviceOn(JsonMappingException error) {
        if (!(error instanceof MismatchedInputException mismatched) || mismatched.getTargetType() == null) {
            return Optional.empty();
        }
        var type = WholeNumbers.scalarOf(mismatched.getTargetType());
        var advice = new ArrayList<String>();
        if (type.isPrimitive()) {
            advice.add("if it can be null or missing, box it as " + ClassUtil.wrapperType(type).getSimpleName());
        }
        if (WholeNumbers.isInteger(type)) {
            advice.add("if it can have a fraction, use BigDecimal");
        }
        if (advice.isEmpty()) {
            return Optional.empty();
        }
        var expected = WholeNumbers.isInteger(type) ? "a whole number" : "a " + type.getSimpleName();
        return Optional.of(": expected " + expected + "; " + String.join("; ", advice));
    }

    /**
     * Returns Jackson's message only if decoding an empty object gives the same one. Such a message describes a fault
     * of the class, such as a missing constructor, whereas any other may quote the payload.
     *
     * <p>Keep it in step with {@code Jackson3Codec.detailOf} in the starter.
     */
    private String detailOf(JsonMappingException error) {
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
        } catch (JsonProcessingException ofEmpty) {
            if (Objects.equals(ofEmpty.getOriginalMessage(), error.getOriginalMessage())) {
                return ": " + ofEmpty.getOriginalMessage();
            }
        }
        return "";
    }
}
