package dev.rsc.spring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.fasterxml.jackson.annotation.JsonProperty;
import com.fasterxml.jackson.annotation.JsonSubTypes;
import com.fasterxml.jackson.annotation.JsonTypeInfo;
import com.fasterxml.jackson.databind.PropertyNamingStrategies.KebabCaseStrategy;
import com.fasterxml.jackson.databind.annotation.JsonDeserialize;
import com.fasterxml.jackson.databind.annotation.JsonNaming;
import com.fasterxml.jackson.databind.annotation.JsonSerialize;
import dev.rsc.DecodeException;
import dev.rsc.InvalidMessageException;
import dev.rsc.RscProducer;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import tools.jackson.databind.DeserializationFeature;
import tools.jackson.databind.PropertyNamingStrategies;
import tools.jackson.databind.json.JsonMapper;

/** It runs only on Boot 4. */
class Jackson3CodecTest {
    private static final String ADVICE = "import it from tools.jackson.databind.annotation";

    private final JsonMapper mapper =
            JsonMapper.builder().disable(DeserializationFeature.FAIL_ON_TRAILING_TOKENS).build();
    private final Jackson3Codec codec = new Jackson3Codec(mapper);

    @JsonTypeInfo(use = JsonTypeInfo.Id.NAME, property = "type")
    @JsonSubTypes(@JsonSubTypes.Type(name = "placed", value = Placed.class))
    interface Event {}

    @JsonNaming(KebabCaseStrategy.class)
    record Placed(String orderId) implements Event {}

    record Envelope(List<Event> events) {}

    record Component(@JsonSerialize String name) {}

    record Nested(List<Component> components) {}

    static class PrivateField {
        @JsonDeserialize
        private String name;
    }

    @JsonNaming(KebabCaseStrategy.class)
    @tools.jackson.databind.annotation.JsonNaming(PropertyNamingStrategies.KebabCaseStrategy.class)
    record ForBoth(String orderId, @JsonProperty("sum") int cents) {}

    static class TakesNested {
        @RscListener(stream = "orders", group = "g")
        void bill(Nested order) {}
    }

    static class TakesForBoth {
        @RscListener(stream = "orders", group = "g")
        void bill(ForBoth order) {}
    }

    @Test
    void annotationOfJackson2IsRefusedInBothDirections() {
        assertRefused(new Placed("1"), Placed.class);
        assertRefused(new Envelope(List.of(new Placed("1"))), Placed.class);
        assertRefused(new Nested(List.of(new Component("a"))), Component.class);
        assertRefused(new PrivateField(), PrivateField.class);
    }

    private void assertRefused(Object payload, Class<?> culprit) {
        // The application's own mapper still accepts it.
        var json = mapper.writeValueAsBytes(payload);
        try (var producer = RscProducer.builder("orders").codec(codec).build()) {
            // A failed attempt must not leave anything in Jackson's caches that lets the next one pass.
            for (var attempt = 0; attempt < 2; attempt++) {
                assertThatThrownBy(() -> codec.decode(json, payload.getClass()))
                        .isInstanceOf(DecodeException.class)
                        .hasMessageContainingAll(culprit.getName() + " has", ADVICE);
                assertThatThrownBy(() -> producer.publish("a", payload))
                        .isInstanceOf(InvalidMessageException.class)
                        .hasMessageContainingAll(culprit.getName() + " has", ADVICE);
            }
        }
    }

    @Test
    void annotationsThatJackson3ReadsApply() {
        var json = codec.encode(new ForBoth("1", 2));
        assertThat(new String(json, UTF_8)).contains("order-id", "sum");
        assertThat(codec.decode(json, ForBoth.class)).isEqualTo(new ForBoth("1", 2));
    }

    @Test
    void refusedPayloadOfAListenerFailsTheStartup() {
        var application = new ApplicationContextRunner()
                .withConfiguration(AutoConfigurations.of(RscAutoConfiguration.class))
                .withPropertyValues("rsc.auto-startup=false")
                .withBean(JsonMapper.class, () -> mapper);
        application.withUserConfiguration(TakesNested.class)
                .run(context -> assertThat(context).getFailure().hasMessageContainingAll("Component has", ADVICE));
        application.withUserConfiguration(TakesForBoth.class).run(context -> assertThat(context).hasNotFailed());
    }

    @Test
    void jsonAfterTheFirstValueIsRejectedEvenIfTheMapperAllowsIt() {
        assertThatThrownBy(() -> codec.decode("1 2".getBytes(UTF_8), int.class)).isInstanceOf(DecodeException.class);
    }
}
