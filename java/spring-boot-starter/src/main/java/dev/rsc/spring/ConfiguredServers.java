package dev.rsc.spring;

import dev.rsc.ClientBuilder;
import dev.rsc.ConfigException;
import dev.rsc.RedisSettings;
import dev.rsc.RscGroup;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.Predicate;
import java.util.function.UnaryOperator;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.boot.context.properties.bind.BindException;
import org.springframework.boot.context.properties.bind.BindHandler;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.context.properties.bind.PropertySourcesPlaceholdersResolver;
import org.springframework.boot.context.properties.bind.UnboundConfigurationPropertiesException;
import org.springframework.boot.context.properties.bind.handler.NoUnboundElementsBindHandler;
import org.springframework.boot.context.properties.source.ConfigurationPropertySource;
import org.springframework.boot.context.properties.source.ConfigurationPropertySources;
import org.springframework.core.env.ConfigurableEnvironment;
import org.springframework.core.env.SystemEnvironmentPropertySource;

/**
 * Takes each server's address and its credentials from one source.
 *
 * <p>Spring would bind {@code RSC_REDIS_PASSWORD} to {@code rsc.redis.password}, and so send it to an address from a
 * file. The environment variables and all other properties are therefore bound separately.
 */
final class ConfiguredServers implements Servers {
    private static final Logger LOGGER = LoggerFactory.getLogger(ConfiguredServers.class);

    private final ConfigurableEnvironment environment;
    private final Binder variables;
    private final Binder properties;

    ConfiguredServers(ConfigurableEnvironment environment) {
        this.environment = environment;
        var sources = sources().collect(Collectors.partitioningBy(ConfiguredServers::isVariables));
        variables = new Binder(sources.get(true));
        properties = new Binder(sources.get(false), new PropertySourcesPlaceholdersResolver(environment));
    }

    @Override
    public void connect(ClientBuilder<?> builder) {
        builder.environment(Map.of());
        var coordinator = coordinator();
        var redis = redis();
        // With neither address, the clients use those on the loopback interface.
        if (coordinator.coordinator().isEmpty() && redis.isPresent()) {
            throw new ConfigException("set rsc.coordinator or RSC_COORDINATOR");
        }
        if (redis.isEmpty() && !coordinator.coordinator().isEmpty() && !(builder instanceof RscGroup.Builder)) {
            throw new ConfigException("set rsc.redis.url, RSC_REDIS_URL or spring.data.redis.host");
        }
        coordinator.applyTo(builder);
        redis.ifPresent(builder::redis);
    }

    private CoordinatorProperties coordinator() {
        var usesVariables = areVariablesFirst("rsc.coordinator");
        var used = (usesVariables ? variables : properties).bindOrCreate("rsc", CoordinatorProperties.class);
        var other = (usesVariables ? properties : variables).bindOrCreate("rsc", CoordinatorProperties.class);
        if (other.coordinator().isEmpty()) {
            var isTlsLeft = isLeft(List.of(other.coordinatorCaFile()), List.of(used.coordinatorCaFile()));
            checkLeftovers("rsc.coordinator", isTlsLeft, other.hasSecret() && !used.hasSecret());
        }
        return used;
    }

    private Optional<RedisSettings> redis() {
        var usesVariables = areVariablesFirst("rsc.redis.url");
        var durations = new RscDurations(BindHandler.DEFAULT, environment);
        var fromVariables = variables.bindOrCreate("rsc.redis", Bindable.of(RedisProperties.class), durations);
        var fromProperties = bindRedisStrictly();
        var used = usesVariables ? fromVariables : fromProperties;
        var other = usesVariables ? fromProperties : fromVariables;
        if (other.url().isEmpty()) {
            checkLeftovers("rsc.redis.url", isLeft(other.tls(), used.tls()), other.hasSecret() && !used.hasSecret());
        }
        // A source without an address has meant its tuning for whichever address is used.
        UnaryOperator<RedisSettings> withOtherTuning = other.url().isEmpty() ? other::withTuning : settings -> settings;
        if (!used.url().isEmpty()) {
            return Optional.of(used.toSettings()).map(withOtherTuning).map(used::withTuning);
        }
        var ofBoot = Binder.get(environment).bindOrCreate("spring.data.redis", BootRedis.class).toSettings();
        var needsAddress = !String.join("", used.tls()).isEmpty() || used.hasTuning() || other.hasTuning();
        if (used.hasSecret() || !used.mode().isEmpty() || (needsAddress && ofBoot.isEmpty())) {
            throw new ConfigException("the properties rsc.redis.* require rsc.redis.url");
        }
        return ofBoot.map(used::withTls).map(withOtherTuning).map(used::withTuning);
    }

    /** A misspelled TLS setting must not be ignored. Boot's own report would print the value of a password. */
    private RedisProperties bindRedisStrictly() {
        try {
            var strict = new RscDurations(new NoUnboundElementsBindHandler(BindHandler.DEFAULT), environment);
            return properties.bindOrCreate("rsc.redis", Bindable.of(RedisProperties.class), strict);
        } catch (BindException error) {
            if (error.getCause() instanceof UnboundConfigurationPropertiesException unknown) {
                var names = unknown.getUnboundProperties().stream().map(property -> property.getName().toString());
                throw new ConfigException("unknown properties: " + names.collect(Collectors.joining(", ")));
            }
            throw error;
        }
    }

    /** Returns whether one of the {@code other} values is set, and differs from the one that is used. */
    private static boolean isLeft(List<String> other, List<String> used) {
        return IntStream.range(0, other.size())
                .anyMatch(index -> !other.get(index).isEmpty() && !other.get(index).equals(used.get(index)));
    }

    /** Reports the settings of a source that has no address for them. */
    private static void checkLeftovers(String address, boolean isTlsLeft, boolean isSecretLeft) {
        var problem = "is not from the source of " + address + "; set both as variables, or both as properties, "
                + "which may have placeholders";
        if (isTlsLeft) {
            throw new ConfigException("a TLS setting " + problem);
        }
        if (isSecretLeft) {
            LOGGER.warn("a password or token is not used, because it {}", problem);
        }
    }

    /** Returns whether a variable is the source with the highest precedence that has this address. */
    private boolean areVariablesFirst(String address) {
        Predicate<ConfigurationPropertySource> hasAddress = source ->
                !new Binder(source).bind(address, Bindable.listOf(String.class)).orElse(List.of()).isEmpty();
        return sources().filter(hasAddress).findFirst().filter(ConfiguredServers::isVariables).isPresent();
    }

    private Stream<ConfigurationPropertySource> sources() {
        var sources = new ArrayList<ConfigurationPropertySource>();
        ConfigurationPropertySources.get(environment).forEach(sources::add);
        return sources.stream().map(source -> isVariables(source) ? withoutServerVariables(source) : source);
    }

    /** Spring would take the coordinator's own {@code RSC_REDIS__PASSWORD} for {@code RSC_REDIS_PASSWORD}. */
    private static ConfigurationPropertySource withoutServerVariables(ConfigurationPropertySource source) {
        var all = (SystemEnvironmentPropertySource) source.getUnderlyingSource();
        var kept = new HashMap<>(all.getSource());
        kept.keySet().removeIf(name -> name.contains("__"));
        return ConfigurationPropertySource.from(new SystemEnvironmentPropertySource(all.getName(), kept));
    }

    private static boolean isVariables(ConfigurationPropertySource source) {
        return source.getUnderlyingSource() instanceof SystemEnvironmentPropertySource;
    }
}
