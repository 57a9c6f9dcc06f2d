package dev.rsc.spring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.fasterxml.jackson.annotation.JsonSubTypes;
import com.fasterxml.jackson.annotation.JsonTypeInfo;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.JsonDeserializer;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.module.SimpleModule;
import dev.rsc.Codec;
import dev.rsc.DecodeException;
import dev.rsc.JsonCodec;
import java.io.IOException;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.util.List;
import java.util.OptionalLong;
import org.junit.jupiter.api.Test;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.context.ApplicationContext;
import org.springframework.util.ClassUtils;

/** Boot's own mapper is that of Jackson 2 on Boot 3, and that of Jackson 3 on Boot 4. */
class PayloadNumbersTest {
    private static final String BOOT_3_JACKSON =
            "org.springframework.boot.autoconfigure.jackson.JacksonAutoConfiguration";
    private static final String BOOT_4_JACKSON =
            "org.springframework.boot.jackson.autoconfigure.JacksonAutoConfiguration";

    private final ApplicationContextRunner withoutMapper = new ApplicationContextRunner()
            .withConfiguration(AutoConfigurations.of(RscAutoConfiguration.class))
            .withPropertyValues("rsc.auto-startup=false");
    private final ApplicationContextRunner withBootsMapper =
            withoutMapper.withConfiguration(AutoConfigurations.of(jacksonAutoConfiguration()));

    @JsonTypeInfo(use = JsonTypeInfo.Id.NAME, property = "type")
    @JsonSubTypes(@JsonSubTypes.Type(name = "refund", value = Refund.class))
    interface Event {}

    record Refund(long cents) implements Event {}

    record Payment(long cents) {}

    record Flag(boolean paid) {}

    record Numbers(Long boxed, BigInteger big, List<Integer> list, long[] array, OptionalLong optional) {}

    record Fractions(double taxRate, BigDecimal price, Object any) {}

    private static Class<?> jacksonAutoConfiguration() {
        var name = ClassUtils.isPresent(BOOT_4_JACKSON, null) ? BOOT_4_JACKSON : BOOT_3_JACKSON;
        return ClassUtils.resolveClassName(name, null);
    }

    private static <T> T decode(ApplicationContext context, String json, Class<T> type) throws IOException {
        return type.cast(context.getBean(Codec.class).decode(json.getBytes(UTF_8), type));
    }

    private static void assertRefused(ApplicationContext context, String json, Class<?> type, String... texts) {
        assertThatThrownBy(() -> decode(context, json, type), json)
                .isInstanceOf(DecodeException.class)
                .hasMessageNotContaining("19")
                .satisfies(error -> assertThat(texts).allMatch(error.getMessage()::contains, error.getMessage()));
    }

    @Test
    void primitiveGetsNoInventedValue() {
        withBootsMapper.run(context -> {
            for (var field : List.of("\"cents\":19.99", "\"cents\":null", "", "\"cents\":\"\"")) {
                assertRefused(context, "{" + field + "}", Payment.class, "[\"cents\"]", "box it as Long");
            }
            assertRefused(context, "{}", Flag.class, "[\"paid\"]", "box it as Boolean");
        });
    }

    @Test
    void noIntegerTypeDropsAFraction() {
        withBootsMapper.run(context -> {
            for (var field : List.of("\"boxed\":1.5", "\"big\":1.5", "\"list\":[1.5]", "\"array\":[1,1.5]")) {
                assertRefused(context, "{" + field + "}", Numbers.class, "use BigDecimal");
            }
            assertRefused(context, "{\"optional\":1.5}", Numbers.class);
            assertRefused(context, "{\"big\":1e999999999}", Numbers.class);
            assertRefused(context, "{\"cents\":19.99,\"type\":\"refund\"}", Event.class);
        });
    }

    @Test
    void wholeNumberIsReadInAnyNotation() {
        withBootsMapper.run(context -> {
            assertThat(decode(context, "{\"cents\":20.0}", Payment.class)).isEqualTo(new Payment(20));
            assertThat(decode(context, "{\"cents\":2e1,\"type\":\"refund\"}", Event.class)).isEqualTo(new Refund(20));

            var json = "{\"big\":1e2,\"list\":[1.0,2],\"array\":[3,4.0]}";
            var numbers = decode(context, json, Numbers.class);
            assertThat(numbers.boxed()).isNull();
            assertThat(numbers.big()).isEqualTo(100);
            assertThat(numbers.list()).containsExactly(1, 2);
            assertThat(numbers.array()).containsExactly(3, 4);
        });
    }

    @Test
    void otherTypesAndSettingsStayAsTheyAre() {
        withBootsMapper.withPropertyValues("spring.jackson.property-naming-strategy=SNAKE_CASE").run(context -> {
            var fractions = decode(context, "{\"tax_rate\":-0.0,\"price\":20.0,\"any\":20.0}", Fractions.class);
            assertThat(fractions).isEqualTo(new Fractions(-0.0, new BigDecimal("20.0"), 20.0));
        });
    }

    @Test
    void propertyDecidesItsOwnFeature() {
        withBootsMapper.withPropertyValues("spring.jackson.deserialization.accept-float-as-int=true").run(context -> {
            assertThat(decode(context, "{\"cents\":19.99}", Payment.class)).isEqualTo(new Payment(19));
            assertRefused(context, "{\"cents\":null}", Payment.class);
        });
        withBootsMapper.withPropertyValues("spring.jackson.deserialization.FAIL_ON_NULL_FOR_PRIMITIVES=false")
                .run(context -> {
                    assertThat(decode(context, "{\"cents\":null}", Payment.class)).isEqualTo(new Payment(0));
                    assertThat(decode(context, "{}", Payment.class)).isEqualTo(new Payment(0));
                    assertRefused(context, "{\"cents\":19.99}", Payment.class);
                });
        withoutMapper.withBean(ObjectMapper.class)
                .withPropertyValues("spring.jackson2.deserialization.accept-float-as-int=true")
                .run(context -> assertThat(decode(context, "19.99", Long.class)).isEqualTo(19));
    }

    @Test
    void codecBeanKeepsItsMappersSettings() {
        withBootsMapper.withBean(Codec.class, () -> new JsonCodec(new ObjectMapper()))
                .run(context -> assertThat(decode(context, "19.99", Long.class)).isEqualTo(19));
    }

    /** {@link ObjectMapper#copy} refuses such a subclass. */
    static class OwnMapper extends ObjectMapper {
        private static final long serialVersionUID = 1L;
    }

    static class EurosAsCents extends JsonDeserializer<Long> {
        @Override
        public Long deserialize(JsonParser parser, DeserializationContext context) throws IOException {
            return Long.valueOf(parser.getText().replace(".", ""));
        }
    }

    @Test
    void applicationsMapperIsUnchangedAndCanGetModulesDuringTheStartup() {
        withoutMapper.withBean(OwnMapper.class).run(context -> {
            var mapper = context.getBean(OwnMapper.class);
            mapper.registerModule(new SimpleModule().addDeserializer(Long.class, new EurosAsCents()));

            assertThat(decode(context, "20.00", Long.class)).isEqualTo(2000);
            assertRefused(context, "{\"cents\":19.99}", Payment.class);
            assertThat(mapper.readValue("{\"cents\":19.99}", Payment.class)).isEqualTo(new Payment(19));
        });
    }
}
