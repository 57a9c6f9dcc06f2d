package dev.rsc.spring;

import dev.rsc.Codec;
import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.observation.ObservationRegistry;
import java.util.Optional;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.LazyInitializationExcludeFilter;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.context.properties.ConfigurationPropertiesBindHandlerAdvisor;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.context.ApplicationContext;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Condition;
import org.springframework.context.annotation.ConditionContext;
import org.springframework.context.annotation.Conditional;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.env.ConfigurableEnvironment;
import org.springframework.core.env.Environment;
import org.springframework.core.type.AnnotatedTypeMetadata;

/** Provides {@link RscTemplate}, and runs the methods with {@link RscListener}. */
@AutoConfiguration
@EnableConfigurationProperties({RscProperties.class, ConsumerProperties.class})
public class RscAutoConfiguration {
    @Bean
    @ConditionalOnMissingBean
    Codec rscCodec(ApplicationContext context) {
        return JacksonCodecs.choose(context);
    }

    @Bean
    static ConfigurationPropertiesBindHandlerAdvisor rscDurations(Environment environment) {
        return handler -> new RscDurations(handler, environment);
    }

    @Bean
    static LazyInitializationExcludeFilter rscEagerListeners() {
        return (name, definition, type) -> ListenerBeans.mayHideListeners(definition, type);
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

    /** Boot's own condition for this is in a different package in each version. */
    static class IsHealthEnabled implements Condition {
        @Override
        public boolean matches(ConditionContext context, AnnotatedTypeMetadata metadata) {
            var environment = context.getEnvironment();
            var byDefault = environment.getProperty("management.health.defaults.enabled", Boolean.class, true);
            return environment.getProperty("management.health.rsc.enabled", Boolean.class, byDefault);
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(org.springframework.boot.actuate.health.HealthIndicator.class)
    @Conditional(IsHealthEnabled.class)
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
    @Conditional(IsHealthEnabled.class)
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
