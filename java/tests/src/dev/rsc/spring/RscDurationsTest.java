package dev.rsc.spring;

import static org.assertj.core.api.Assertions.assertThat;

import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.File;
import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.springframework.boot.context.properties.bind.BindHandler;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.context.properties.source.MapConfigurationPropertySource;
import org.springframework.core.env.StandardEnvironment;

class RscDurationsTest {
    record Vectors(String description, Map<String, Long> milliseconds, List<String> refused) {}

    @Test
    void agreesWithTheOtherParsers() throws IOException {
        var file = new File("../../../crates/protocol/tests/duration-vectors.json");
        var vectors = new ObjectMapper().readValue(file, Vectors.class);
        vectors.milliseconds().forEach((text, millis) -> assertThat(bind(text)).as(text).hasMillis(millis));
        // Spring's own syntax stays valid, and has some of these, such as 1H.
        vectors.refused().forEach(text -> assertThat(RscDurations.parse(text)).as(text).isEmpty());
    }

    private static Duration bind(String text) {
        var binder = new Binder(new MapConfigurationPropertySource(Map.of("rsc.timeout", text)));
        var handler = new RscDurations(BindHandler.DEFAULT, new StandardEnvironment());
        return binder.bind("rsc.timeout", Bindable.of(Duration.class), handler).get();
    }
}
