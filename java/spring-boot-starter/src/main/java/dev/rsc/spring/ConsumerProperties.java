package dev.rsc.spring;

import dev.rsc.RscConsumer;
import java.time.Duration;
import java.util.Objects;
import java.util.Optional;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;
import org.springframework.util.unit.DataSize;

/**
 * The options of a listener. The properties apply to all listeners, unless {@link RscListener} overrides them.
 *
 * @param concurrency How many calls run at once, up to 1000. Default: 16, or 1 for batches of any keys.
 * @param retryFor Dead-letters a message once it has been failing for this long. It gives up order.
 * @param maxDeliveries Dead-letters a message after this many failures. It gives up order.
 * @param handlerTimeout The time after which a call has failed and is interrupted. Default: 5m.
 * @param retryDelay The first delay after a failure, which doubles with each attempt. Default: 250ms.
 * @param maxRetryDelay The longest delay after a failure. Default: 30s.
 * @param drainTimeout How long calls may run at shutdown. Default: 20s, or the handler timeout with a handoff wait.
 * @param handoffWait How long a shard that moves waits for running calls. After that, only their own keys wait.
 * @param will Whether other consumers take over as soon as this process ends. Default: true.
 * @param order Whether the messages of a key or of a shard run one at a time. Default: key.
 * @param keyField The field with the key of messages that other producers have written.
 * @param tenantSeparator The text that ends the tenant's name in a key, so that a flood delays only its tenant.
 * @param memberId An ID that is unique in the group. Default: the host name and a random suffix.
 * @param ackMode Whether acknowledged messages are deleted: xack, xackdel or auto. Default: xack.
 * @param readAhead The limit of buffered messages per shard. Default: 128, growing to 10000.
 * @param maxBufferBytes The child process's memory for messages. Default: 64MB.
 * @param maxConnections The limit of connections to each Redis node. Default: 512.
 * @param stalledAfter The time after which slow or failing work is reported. Default: 30s.
 * @param commandTimeout The timeout of a Redis command. Default: 2s.
 * @param maxMessages The most messages in one call of a listener that takes a list. Default: 100.
 * @param perKey Whether each list has the waiting messages of only one key. Default: false.
 */
@ConfigurationProperties(prefix = ConsumerProperties.PREFIX, ignoreUnknownFields = false)
public record ConsumerProperties(
        Integer concurrency,
        Duration retryFor,
        Long maxDeliveries,
        Duration handlerTimeout,
        Duration retryDelay,
        Duration maxRetryDelay,
        Duration drainTimeout,
        Duration handoffWait,
        Boolean will,
        RscConsumer.Order order,
        String keyField,
        String tenantSeparator,
        String memberId,
        RscConsumer.AckMode ackMode,
        Integer readAhead,
        DataSize maxBufferBytes,
        Integer maxConnections,
        Duration stalledAfter,
        Duration commandTimeout,
        @DefaultValue("100") int maxMessages,
        boolean perKey) {
    static final String PREFIX = "rsc.consumer";

    private static final Duration DEFAULT_DRAIN_TIMEOUT = Duration.ofSeconds(20);
    private static final Duration DEFAULT_HANDLER_TIMEOUT = Duration.ofMinutes(5);

    void applyTo(RscConsumer.Builder builder) {
        Optional.ofNullable(concurrency).ifPresent(builder::concurrency);
        Optional.ofNullable(retryFor).ifPresent(builder::retryFor);
        Optional.ofNullable(maxDeliveries).ifPresent(builder::maxDeliveries);
        Optional.ofNullable(handlerTimeout).ifPresent(builder::handlerTimeout);
        Optional.ofNullable(retryDelay).ifPresent(builder::retryDelay);
        Optional.ofNullable(maxRetryDelay).ifPresent(builder::maxRetryDelay);
        Optional.ofNullable(drainTimeout).ifPresent(builder::drainTimeout);
        Optional.ofNullable(handoffWait).ifPresent(builder::handoffWait);
        Optional.ofNullable(will).ifPresent(builder::will);
        Optional.ofNullable(order).ifPresent(builder::order);
        Optional.ofNullable(keyField).ifPresent(builder::keyField);
        Optional.ofNullable(tenantSeparator).ifPresent(builder::tenantSeparator);
        Optional.ofNullable(memberId).ifPresent(builder::memberId);
        Optional.ofNullable(ackMode).ifPresent(builder::ackMode);
        Optional.ofNullable(readAhead).ifPresent(builder::readAhead);
        Optional.ofNullable(maxBufferBytes).map(DataSize::toBytes).ifPresent(builder::maxBufferBytes);
        Optional.ofNullable(maxConnections).ifPresent(builder::maxConnections);
        Optional.ofNullable(stalledAfter).ifPresent(builder::stalledAfter);
        Optional.ofNullable(commandTimeout).ifPresent(builder::commandTimeout);
    }

    /** Returns how long the listener's calls can run at shutdown. */
    Duration longestDrain() {
        if (drainTimeout != null) {
            return drainTimeout;
        }
        return handoffWait == null
                ? DEFAULT_DRAIN_TIMEOUT
                : Objects.requireNonNullElse(handlerTimeout, DEFAULT_HANDLER_TIMEOUT);
    }
}
