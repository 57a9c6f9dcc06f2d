package dev.rsc;

import com.fasterxml.jackson.databind.JsonNode;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.Objects;

/**
 * Asks how one key of a consumer group is doing, and acts on it. It needs the {@code KEYS} role, but no Redis.
 *
 * <p>A request that fails is repeated, also at the other coordinators. Every call can throw {@link ConfigException},
 * {@link AuthenticationException}, or {@link RejectedException} if the group does not exist or the coordinator refuses
 * the request. After {@link CoordinatorException} or {@link ChildProcessException}, a change may have been made.
 */
public final class RscGroup implements AutoCloseable {
    /** {@code OK} means only that nothing is stuck, and {@code BEHIND} that the key's shard does not keep up. */
    public enum KeyState {
        OK,
        FAILING,
        RUNNING,
        OVERDUE,
        DELAYED,
        HELD,
        BUSY,
        BEHIND,
        UNKNOWN
    }

    /**
     * How one key is doing, as its consumers last reported it. A component that does not apply is {@code null}.
     *
     * @param reason why the state is {@code BEHIND} or {@code UNKNOWN}
     * @param behindSince the time from which the messages of a key that is {@code BEHIND} may not have started
     * @param waiting the number of unfinished messages
     * @param isLowerBound whether there may be more messages than {@code waiting}
     * @param attempts those of the oldest unfinished message, including a running one
     * @param nextAttemptAt can be in the past while no handler is free
     */
    public record KeyStatus(
            KeyState state,
            String reason,
            Instant behindSince,
            Long waiting,
            boolean isLowerBound,
            Instant oldestPublishedAt,
            Long attempts,
            String lastError,
            Instant nextAttemptAt,
            boolean isSkippingBacklog) {}

    /**
     * The result of a retry.
     *
     * @param count the messages that are due now, or as soon as their running attempt fails
     * @param warnings why a message may have been missed, or why the retry has to wait
     */
    public record Retried(long count, List<String> warnings) {}

    /**
     * What a skip covers.
     *
     * @param backlog skips all of the key's unfinished messages, but none that is published after the call has returned
     * @param discard keeps no dead letters, so the messages are lost. It requires {@code backlog} and a reason.
     * @param cancel interrupts the key's running handler about a second later. It requires {@code backlog}.
     * @param reason the reason for the audit log
     */
    public record SkipOptions(boolean backlog, boolean discard, boolean cancel, String reason) {
        /** Only the message that blocks the key. */
        public static final SkipOptions BLOCKING_MESSAGE = new SkipOptions(false, false, false, "");
        /** All of the key's unfinished messages. */
        public static final SkipOptions BACKLOG = new SkipOptions(true, false, false, "");

        public SkipOptions {
            Objects.requireNonNull(reason, "reason");
        }

        public SkipOptions withCancel() {
            return new SkipOptions(backlog, discard, true, reason);
        }

        public SkipOptions withDiscard(String why) {
            return new SkipOptions(backlog, true, cancel, why);
        }
    }

    /**
     * The result of a skip.
     *
     * @param count the number of messages, or {@code null} if they are not counted. They can then be many.
     * @param isFinished whether the key has moved past all of them. Otherwise the consumers go on in the background.
     */
    public record Skipped(Long count, boolean isLowerBound, boolean isFinished, List<String> warnings) {}

    private final Connection connection;
    private final Codec codec;

    private RscGroup(Builder builder) {
        connection = new Connection("openGroup", Map.of("group", builder.group), builder.settings());
        codec = builder.codec;
    }

    public static Builder builder(String stream, String group) {
        return new Builder(stream, group);
    }

    /** Returns the operations on one key. */
    public Key key(String key) {
        return new Key(Wire.utf8(key));
    }

    /** Returns the operations on one binary key. */
    public Key key(byte[] key) {
        return new Key(key.clone());
    }

    /** Rejects new calls, and waits for the pending ones. */
    @Override
    public void close() {
        connection.close();
    }

    /** One key of the group. */
    public final class Key {
        private final Wire.Bytes key;

        private Key(byte[] key) {
            this.key = new Wire.Bytes(key);
        }

        /** Returns its status, which is a few seconds old at most. */
        public KeyStatus status() {
            return Wire.JSON.convertValue(call("status"), KeyStatus.class);
        }

        /** Makes the next attempt of the message that blocks it due now. The key stays in order. */
        public Retried retry() {
            return Wire.JSON.convertValue(call("retry"), Retried.class);
        }

        /** Dead-letters the message that blocks it, or its backlog. */
        public Skipped skip(SkipOptions options) {
            return Wire.JSON.convertValue(call(Map.of("skip", options)), Skipped.class);
        }

        /** Returns up to {@code limit} of its dead letters, oldest first, each with its original ID and content. */
        public <T> List<Message<T>> deadLetters(Class<T> payloadType, int limit) {
            if (limit < 1) {
                throw new ConfigException("limit must be positive");
            }
            return Message.listOf(call(Map.of("deadLetters", Map.of("limit", limit))), codec, payloadType);
        }

        /** Publishes its dead letters again, for this group only and after any newer messages. Returns their number. */
        public long redrive() {
            return this.<JsonNode>call("redrive").asLong();
        }

        private <T> T call(Object operation) {
            return Wire.await(connection.request("key", Map.of("key", key, "operation", operation)));
        }
    }

    /** The options of a group's client. It ignores those for Redis, so that all clients can share their settings. */
    public static final class Builder extends ClientBuilder<Builder> {
        private final String group;

        private Builder(String stream, String group) {
            super(stream);
            this.group = Objects.requireNonNull(group, "group");
        }

        /** Sets how long to wait for one coordinator, and for how long to repeat a request. Default: 10 s. */
        public Builder timeout(Duration duration) {
            return setDuration("timeout", duration);
        }

        /** Does not connect. */
        public RscGroup build() {
            return new RscGroup(this);
        }
    }
}
