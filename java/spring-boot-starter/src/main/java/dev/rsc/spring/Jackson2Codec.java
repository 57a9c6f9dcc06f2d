package dev.rsc.spring;

import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.module.SimpleModule;
import dev.rsc.Codec;
import dev.rsc.JsonCodec;
import dev.rsc.WholeNumbers;
import java.io.IOException;
import java.lang.reflect.Type;
import java.util.function.Supplier;
import org.springframework.util.function.SingletonSupplier;

/** Uses an application's mapper of Jackson 2, and decodes with a copy that follows the {@link NumberRules}. */
final class Jackson2Codec implements Codec {
    private final Codec encoder;
    /** The copy is made for the first message, because beans can add modules to the mapper during the startup. */
    private final Supplier<Codec> decoder;

    Jackson2Codec(ObjectMapper mapper, NumberRules rules) {
        encoder = new JsonCodec(mapper);
        decoder = SingletonSupplier.of(() -> new JsonCodec(copyOf(mapper, rules)));
    }

    private static ObjectMapper copyOf(ObjectMapper mapper, NumberRules rules) {
        // The method copy() fails for an application's own subclass, and this constructor is protected.
        var copy = new ObjectMapper(mapper) {};
        copy.configure(DeserializationFeature.ACCEPT_FLOAT_AS_INT, rules.acceptsFloats());
        copy.configure(DeserializationFeature.FAIL_ON_NULL_FOR_PRIMITIVES, rules.refusesNull());
        var module = new SimpleModule(WholeNumbers.class.getName());
        return copy.registerModule(module.setDeserializerModifier(new WholeNumbers()));
    }

    @Override
    public byte[] encode(Object payload) throws IOException {
        return encoder.encode(payload);
    }

    @Override
    public Object decode(byte[] data, Type type) throws IOException {
        return decoder.get().decode(data, type);
    }
}
