package dev.rsc.spring;

import dev.rsc.Codec;
import dev.rsc.DecodeException;
import jakarta.validation.ConstraintViolation;
import jakarta.validation.Path;
import jakarta.validation.Validator;
import java.io.IOException;
import java.lang.reflect.Type;
import java.util.Arrays;
import java.util.Collection;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;
import org.springframework.context.ApplicationContext;

/** Rejects payloads that violate their constraints. It is loaded only if the application has Jakarta Validation. */
record ValidatingCodec(Codec codec, Validator validator, Class<?>[] groups) implements Codec {
    /** Returns nothing if the application has no validator. */
    static Optional<Codec> find(ApplicationContext context, Codec codec, Class<?>[] groups) {
        return Optional.ofNullable(context.getBeanProvider(Validator.class).getIfAvailable())
                .filter(ValidatingCodec::hasProvider)
                .map(validator -> new ValidatingCodec(codec, validator, groups));
    }

    /** Spring MVC defines a validator even without a provider, and then each of its methods throws. */
    private static boolean hasProvider(Validator validator) {
        try {
            validator.validate(new Object());
            return true;
        } catch (IllegalStateException empty) {
            return false;
        }
    }

    @Override
    public byte[] encode(Object payload) throws IOException {
        return codec.encode(payload);
    }

    @Override
    public Object decode(byte[] data, Type type) throws IOException {
        var payload = codec.decode(data, type);
        if (payload == null) {
            throw new DecodeException("the payload is null");
        }
        var problems = problemsOf(payload).distinct().sorted().toList();
        if (!problems.isEmpty()) {
            throw new DecodeException(String.join(", ", problems));
        }
        return payload;
    }

    /** A validator does not look into a container that it is given. */
    private Stream<String> problemsOf(Object value) {
        var own = validator.validate(value, groups).stream().map(ValidatingCodec::describe);
        return Stream.concat(own, elementsOf(value).filter(Objects::nonNull).flatMap(this::problemsOf));
    }

    private static Stream<?> elementsOf(Object value) {
        if (value instanceof Collection<?> elements) {
            return elements.stream();
        }
        if (value instanceof Map<?, ?> map) {
            return map.values().stream();
        }
        return value instanceof Object[] elements ? Arrays.stream(elements) : Stream.empty();
    }

    /** The violation's own message can quote the value, and the text of its path can quote a map's key. */
    private static String describe(ConstraintViolation<?> violation) {
        var path = StreamSupport.stream(violation.getPropertyPath().spliterator(), false)
                .map(Path.Node::getName)
                .filter(Objects::nonNull)
                .collect(Collectors.joining("."));
        var constraint = violation.getConstraintDescriptor().getAnnotation().annotationType().getSimpleName();
        return (path.isEmpty() ? "the payload" : path) + " violates @" + constraint;
    }
}
