package dev.rsc.spring;

import dev.rsc.Codec;
import dev.rsc.ConfigException;
import dev.rsc.DecodeException;
import dev.rsc.JsonCodec;
import dev.rsc.WholeNumbers;
import java.lang.annotation.Annotation;
import java.lang.reflect.Type;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.stream.Collectors;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.util.ClassUtils;
import tools.jackson.core.JacksonException;
import tools.jackson.databind.DeserializationFeature;
import tools.jackson.databind.ObjectMapper;
import tools.jackson.databind.cfg.MapperConfig;
import tools.jackson.databind.exc.InvalidDefinitionException;
import tools.jackson.databind.exc.MismatchedInputException;
import tools.jackson.databind.introspect.Annotated;
import tools.jackson.databind.introspect.AnnotatedMember;
import tools.jackson.databind.introspect.NopAnnotationIntrospector;
import tools.jackson.databind.module.SimpleModule;

/**
 * Like {@link JsonCodec}, with the Jackson of Boot 4.
 *
 * <p>It refuses a class with an annotation from {@code com.fasterxml.jackson.databind.annotation}, which Jackson 3
 * would ignore, unless the annotation's counterpart from {@code tools.jackson.databind.annotation} is beside it.
 */
public final class Jackson3Codec implements Codec {
    private final ObjectMapper mapper;

    /** Uses a copy of the mapper. */
    public Jackson3Codec(ObjectMapper mapper) {
        var refusal = new SimpleModule(RefuseJackson2Annotations.class.getName()) {
            @Override
            public void setupModule(SetupContext context) {
                context.insertAnnotationIntrospector(new RefuseJackson2Annotations());
            }
        };
        this.mapper = mapper.rebuild()
                .addModule(refusal)
                .enable(DeserializationFeature.FAIL_ON_TRAILING_TOKENS)
                .build();
    }

    /** Uses a copy of the mapper that follows the rules. */
    static Jackson3Codec following(ObjectMapper mapper, NumberRules rules) {
        var numbers = new SimpleModule(Jackson3Numbers.class.getName()).setDeserializerModifier(new Jackson3Numbers());
        return new Jackson3Codec(mapper.rebuild()
                .configure(DeserializationFeature.ACCEPT_FLOAT_AS_INT, rules.acceptsFloats())
                .configure(DeserializationFeature.FAIL_ON_NULL_FOR_PRIMITIVES, rules.refusesNull())
                .addModule(numbers)
                .build());
    }

    /** Only this class names the type, because Jackson 3 is optional. */
    static Class<ObjectMapper> mapperType() {
        return ObjectMapper.class;
    }

    /** Throws a {@link ConfigException} if the type is refused. Its subtypes are checked only when they arrive. */
    void check(Type type) {
        mapper.readerFor(mapper.constructType(type));
    }

    @Override
    public byte[] encode(Object payload) {
        try {
            return mapper.writeValueAsBytes(payload);
        } catch (JacksonException error) {
            throw NestedExceptionUtils.getMostSpecificCause(error) instanceof ConfigException refusal ? refusal : error;
        }
    }

    @Override
    public Object decode(byte[] data, Type type) {
        try {
            return mapper.readValue(data, mapper.constructType(type));
        } catch (ConfigException refusal) {
            throw new DecodeException(refusal.getMessage(), refusal);
        } catch (JacksonException error) {
            var place = error.getPath().isEmpty() ? "the top level" : pathOf(error);
            var detail = adviceOn(error).orElseGet(() -> detailOf(error));
            throw new DecodeException(error.getClass().getSimpleName() + " at " + place + detail, error);
        }
    }

    /** A map's keys are part of the payload. */
    private static String pathOf(JacksonException error) {
        return error.getPath().stream()
                .map(step -> step.from() instanceof Map ? "a map's value" : step.getDescription())
                .collect(Collectors.joining("->"));
    }

    /** Says which type to declare, if the value does not fit a primitive or an integer. */
    private static Optional<String> adviceOn(JacksonException error) {
        if (!(error instanceof MismatchedInputException mismatched) || mismatched.getTargetType() == null) {
            return Optional.empty();
        }
        var type = WholeNumbers.scalarOf(mismatched.getTargetType());
        var isInteger = WholeNumbers.isInteger(type);
        if (!isInteger && !type.isPrimitive()) {
            return Optional.empty();
        }
        var advice = ": expected a " + (isInteger ? "whole number" : type.getSimpleName());
        if (type.isPrimitive()) {
            var box = ClassUtils.resolvePrimitiveIfNecessary(type);
            advice += "; if it can be null or missing, box it as " + box.getSimpleName();
        }
        return Optional.of(isInteger ? advice + "; if it can have a fraction, use BigDecimal" : advice);
    }

    /** Keep it in step with {@code JsonCodec.detailOf}, which explains it. */
    private String detailOf(JacksonException error) {
        if (NestedExceptionUtils.getMostSpecificCause(error) instanceof ConfigException refusal) {
            return ": " + refusal.getMessage();
        }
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

    /** Jackson asks these questions about each class that it reads or writes, and about each possible property. */
    private static final class RefuseJackson2Annotations extends NopAnnotationIntrospector {
        private static final String OLD_PACKAGE = "com.fasterxml.jackson.databind.annotation";
        private static final String NEW_PACKAGE = "tools.jackson.databind.annotation";

        @Override
        public Object findSerializer(MapperConfig<?> config, Annotated annotated) {
            check(annotated);
            return null;
        }

        @Override
        public Object findDeserializer(MapperConfig<?> config, Annotated annotated) {
            check(annotated);
            return null;
        }

        @Override
        public boolean hasIgnoreMarker(MapperConfig<?> config, AnnotatedMember member) {
            check(member);
            return false;
        }

        private static void check(Annotated annotated) {
            var names = annotated.annotations().map(Annotation::annotationType).map(Class::getName).toList();
            for (var name : names) {
                if (name.startsWith(OLD_PACKAGE) && !names.contains(name.replace(OLD_PACKAGE, NEW_PACKAGE))) {
                    var owner = annotated instanceof AnnotatedMember member
                            ? member.getDeclaringClass()
                            : annotated.getRawType();
                    throw new ConfigException(owner.getName() + " has the annotation " + name + ", which Jackson 3 "
                            + "ignores; import it from " + NEW_PACKAGE);
                }
            }
        }
    }
}
