package dev.rsc;

import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;

/**
 * The options that all clients share. The child process checks their values when a client starts.
 *
 * <p>If neither the options nor the environment have an address, a credential or a CA file, a client uses
 * {@code http://127.0.0.1:8080} and {@code redis://127.0.0.1:6379}. Otherwise it needs both addresses. Passwords from
 * the environment are sent only to addresses from the environment.
 *
 * @param <B> the type of the builder
 */
public abstract class ClientBuilder<B extends ClientBuilder<B>> {
    final String stream;
    Codec codec = JsonCodec.DEFAULT;
    private final Map<String, Object> options = new HashMap<>();
    private Map<String, String> environment = System.getenv();
    private Path program;

    ClientBuilder(String stream) {
        this.stream = Objects.requireNonNull(stream, "stream");
    }

    /** Sets the URL of each coordinator. Default: {@code RSC_COORDINATOR}, with the credentials beside it. */
    public B coordinator(String... urls) {
        return set("coordinator", List.of(urls));
    }

    public B credentials(Credentials credentials) {
        return set("credentials", credentials.options);
    }

    /** Sets a PEM file of the CAs that are trusted for {@code https://}. Default: those that the JVM trusts. */
    public B coordinatorCaFile(Path file) {
        return set("coordinatorCaFile", file.toString());
    }

    /** Sets the URL of Redis. Default: {@code RSC_REDIS_URL}, with the other {@code RSC_REDIS_*} variables. */
    public B redis(String url) {
        return redis(RedisSettings.standalone(url));
    }

    public B redis(RedisSettings settings) {
        return set("redis", settings.options);
    }

    /** Replaces the process's environment as the source of the {@code RSC_*} variables. */
    public B environment(Map<String, String> variables) {
        environment = Map.copyOf(variables);
        return self();
    }

    /** Sets the codec of the payloads. Default: {@link JsonCodec}. */
    public B codec(Codec codec) {
        this.codec = Objects.requireNonNull(codec, "codec");
        return self();
    }

    /**
     * Names an installed {@code rsc} of this library's version. Default: the system property {@code rsc.program}, or
     * else the program in the jar {@code rsc-program}, or else the one on {@code PATH}.
     */
    public B program(Path program) {
        this.program = program;
        return self();
    }

    Settings settings() {
        var variables = new HashMap<>(environment);
        variables.keySet().removeIf(name -> !name.startsWith("RSC_"));
        return new Settings(stream, Map.copyOf(options), variables, program);
    }

    B set(String name, Object value) {
        options.put(name, Objects.requireNonNull(value, name));
        return self();
    }

    B setCount(String name, long count) {
        if (count < 0) {
            throw new ConfigException(name + " must not be negative");
        }
        return set(name, count);
    }

    B setDuration(String name, Duration duration) {
        return set(name, Settings.encodeDuration(name, duration));
    }

    @SuppressWarnings("unchecked")
    B self() {
        return (B) this;
    }
}
