package dev.rsc.spring;

import dev.rsc.RscProducer;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Optional;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;
import org.springframework.util.StringUtils;
import org.springframework.util.unit.DataSize;

/**
 * The settings that concern neither a server nor a listener.
 *
 * @param autoStartup Whether the listeners start with the application. Without them, it needs no servers.
 * @param program An installed rsc, for an image whose temporary directory is read-only or noexec.
 */
@ConfigurationProperties("rsc")
public record RscProperties(
        @DefaultValue("true") boolean autoStartup, String program, @DefaultValue Producer producer) {
    /**
     * The options of the template's producers.
     *
     * @param publishTimeout How long a message may wait for routing and for Redis. Default: 10s.
     * @param maxMessageSize The limit for a message's field names and values. Default: 512MB.
     * @param commandTimeout The timeout of a Redis command. Default: 2s.
     */
    public record Producer(Duration publishTimeout, DataSize maxMessageSize, Duration commandTimeout) {
        void applyTo(RscProducer.Builder builder) {
            Optional.ofNullable(publishTimeout).ifPresent(builder::publishTimeout);
            Optional.ofNullable(maxMessageSize).map(DataSize::toBytes).ifPresent(builder::maxMessageSize);
            Optional.ofNullable(commandTimeout).ifPresent(builder::commandTimeout);
        }
    }

    Path programPath() {
        return StringUtils.hasText(program) ? Path.of(program) : null;
    }
}
