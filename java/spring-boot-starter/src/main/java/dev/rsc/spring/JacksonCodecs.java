package dev.rsc.spring;

import com.fasterxml.jackson.databind.ObjectMapper;
import dev.rsc.Codec;
import dev.rsc.ConfigException;
import dev.rsc.JsonCodec;
import java.util.List;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.beans.factory.BeanFactoryUtils;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.context.ApplicationContext;
import org.springframework.util.ClassUtils;

/** Chooses the mapper for payloads in an application that has no {@link Codec} bean. */
final class JacksonCodecs {
    private static final Logger LOGGER = LoggerFactory.getLogger(JacksonCodecs.class);
    private static final String JACKSON_3_MAPPER = "tools.jackson.databind.ObjectMapper";
    private static final List<String> PREFERRED_MAPPER_PROPERTIES =
            List.of("spring.http.converters.preferred-json-mapper", "spring.http.codecs.preferred-json-mapper");

    private JacksonCodecs() {}

    static Codec choose(ApplicationContext context) {
        var properties = Binder.get(context.getEnvironment());
        var hasJackson3 = ClassUtils.isPresent(JACKSON_3_MAPPER, context.getClassLoader());
        var ofJackson3 = hasJackson3 ? namesOf(context, Jackson3Codec.mapperType()) : List.<String>of();
        var ofJackson2 = namesOf(context, ObjectMapper.class);
        if (!ofJackson2.isEmpty() && (ofJackson3.isEmpty() || prefersJackson2(properties))) {
            warnOfIgnored(ofJackson3);
            var rules = NumberRules.of(properties, "spring.jackson2", "spring.jackson");
            return new Jackson2Codec(primaryOf(context, ObjectMapper.class), rules);
        }
        if (!ofJackson3.isEmpty()) {
            warnOfIgnored(ofJackson2);
            var rules = NumberRules.of(properties, "spring.jackson");
            return Jackson3Codec.following(primaryOf(context, Jackson3Codec.mapperType()), rules);
        }
        // The starter depends on Boot's starter for JSON, so a mapper is missing only if that is excluded.
        if (hasAny(properties, "spring.jackson")) {
            throw new ConfigException("the properties spring.jackson.* cannot apply to payloads, because the "
                    + "application has no ObjectMapper; enable JacksonAutoConfiguration, or define a Codec bean");
        }
        return new JsonCodec();
    }

    /** On Boot 4, {@code spring.jackson.*} configures Jackson 3. */
    private static boolean prefersJackson2(Binder properties) {
        var isPreferredForHttp = PREFERRED_MAPPER_PROPERTIES.stream()
                .anyMatch(name -> properties.bind(name, String.class).orElse("").equalsIgnoreCase("jackson2"));
        var hasTheOnlySettings = hasAny(properties, "spring.jackson2") && !hasAny(properties, "spring.jackson");
        return isPreferredForHttp || hasTheOnlySettings;
    }

    private static boolean hasAny(Binder properties, String prefix) {
        return properties.bind(prefix, Bindable.mapOf(String.class, Object.class)).isBound();
    }

    private static void warnOfIgnored(List<String> mappers) {
        if (!mappers.isEmpty()) {
            LOGGER.warn("payloads do not use the mappers of the other version of Jackson; to choose a mapper, define "
                    + "a Codec bean ignored={}", mappers);
        }
    }

    private static <T> T primaryOf(ApplicationContext context, Class<T> type) {
        var mapper = context.getBeanProvider(type).getIfUnique();
        if (mapper == null) {
            throw new ConfigException("the application has several mappers " + namesOf(context, type) + "; make the "
                    + "one for payloads @Primary, or define a Codec bean: a JsonCodec or a Jackson3Codec");
        }
        return mapper;
    }

    private static List<String> namesOf(ApplicationContext context, Class<?> type) {
        return List.of(BeanFactoryUtils.beanNamesForTypeIncludingAncestors(context, type));
    }
}
