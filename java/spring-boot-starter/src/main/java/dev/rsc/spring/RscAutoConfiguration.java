package dev.rsc.spring;

import com.fasterxml.jackson.databind.ObjectMapper;
import dev.rsc.Codec;
import dev.rsc.ConfigException;
import dev.rsc.JsonCodec;
import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.observation.ObservationRegistry;
import java.util.Optional;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnExpression;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.context.ApplicationContext;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.env.ConfigurableEnvironment;
import org.springframework.util.ClassUtils;

/** Provides {@link RscTemplate}, and runs the methods with {@link RscListener}. */
@AutoConfiguration
@EnableConfigurationProperties({RscProperties.class, ConsumerProperties.class})
public class RscAutoConfiguration {
    /** Boot's own condition for this is in a different package in each version. */
    private static final String IS_HEALTH_ENABLED =
            "${management.health.rsc.enabled:${management.health.defaults.enabled:true}}";

    @Bean
    @ConditionalOnMissingBean
    Codec rscCodec(ApplicationContext context) {
        var hasJackson3 = ClassUtils.isPresent("tools.jackson.databind.ObjectMapper", context.getClassLoader());
        var ofJackson3 = hasJackson3 ? Jackson3Codec.find(context) : Optional.<Codec>empty();
        var ofJackson2 = Optional.ofNullable(context.getBeanProvider(ObjectMapper.class).getIfAvailable())
                .<Codec>map(JsonCodec::new);
        if (ofJackson3.isPresent() && ofJackson2.isPresent()) {
            throw new ConfigException("the application has mappers of both Jackson 2 and Jackson 3; choose the one "
                    + "for payloads with a Codec bean: new JsonCodec(mapper) or new Jackson3Codec(mapper)");
        }
        return ofJackson3.or(() -> ofJackson2).orElseGet(() -> codecWithoutMapper(context));
    }

    /** The starter depends on Boot's starter for JSON, so a mapper is missing only if that is excluded. */
    private static Codec codecWithoutMapper(ApplicationContext context) {
        var settings = Binder.get(context.getEnvironment())
                .bind("spring.jackson", Bindable.mapOf(String.class, Object.class));
        if (settings.isBound()) {
            throw new ConfigException("the properties spring.jackson.* cannot apply to payloads, because the "
                    + "application has no ObjectMapper; enable JacksonAutoConfiguration, or define a Codec bean");
        }
        return new JsonCodec();
    }

    @Bean
    Clients rscClients(
            ObjectProvider<RscTestServers> testServers,
            ConfigurableEnvironment environment,
            RscProperties properties,
            Codec codec,
            ObjectProvider<ObservationRegistry> observations) {
        var servers = Optional.ofNullable(testServers.getIfAvailable())
                .map(RscTestServers::servers)
                .orElseGet(() -> new ConfiguredServers(environment));
        return new Clients(servers, properties, codec, observations.getIfUnique(() -> ObservationRegistry.NOOP));
    }

    @Bean
    @ConditionalOnMissingBean
    RscTemplate rscTemplate(Clients clients) {
        return new RscTemplate(clients);
    }

    @Bean
    RscListenerRegistry rscListenerRegistry(ConfigurableApplicationContext context, Clients clients) {
        return new RscListenerRegistry(context, clients);
    }

    @Bean
    HealthCheck rscHealthCheck(RscListenerRegistry listeners, Clients clients) {
        return new HealthCheck(listeners, clients);
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(MeterRegistry.class)
    static class Metrics {
        @Bean
        ClientMeters rscClientMeters() {
            return new ClientMeters();
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(org.springframework.boot.actuate.health.HealthIndicator.class)
    @ConditionalOnExpression(IS_HEALTH_ENABLED)
    static class HealthOfBoot3 {
        @Bean
        @ConditionalOnMissingBean(name = "rscHealthIndicator")
        org.springframework.boot.actuate.health.HealthIndicator rscHealthIndicator(HealthCheck check) {
            return () -> {
                var problems = check.problems();
                var health = org.springframework.boot.actuate.health.Health.status(problems.isEmpty() ? "UP" : "DOWN");
                return health.withDetails(problems).build();
            };
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(org.springframework.boot.health.contributor.HealthIndicator.class)
    @ConditionalOnExpression(IS_HEALTH_ENABLED)
    static class HealthOfBoot4 {
        @Bean
        @ConditionalOnMissingBean(name = "rscHealthIndicator")
        org.springframework.boot.health.contributor.HealthIndicator rscHealthIndicator(HealthCheck check) {
            return () -> {
                var problems = check.problems();
                var health =
                        org.springframework.boot.health.contributor.Health.status(problems.isEmpty() ? "UP" : "DOWN");
                return health.withDetails(problems).build();
            };
        }
    }
}
