package dev.rsc;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.Collectors;

/**
 * For tests: calls a handler again with a key's latest messages after each success.
 *
 * <p>For the messages A, B and C, the calls are A, A, B, A, B, C, A, B, C. That is what a consumer does if it crashes
 * after each new message. An idempotent handler has the same effect as without the repeats.
 */
public final class Repeater<T> implements MessageHandler<T>, BatchHandler<T> {
    private static final int EARLIER_MESSAGES = 2;

    private final BatchHandler<T> handler;
    /** No two calls have the same key at once. */
    private final Map<String, List<Message<T>>> latest = new ConcurrentHashMap<>();

    private final AtomicReference<Throwable> failure = new AtomicReference<>();

    public Repeater(BatchHandler<T> handler) {
        this.handler = handler;
    }

    @Override
    public void handle(Message<T> message) throws Exception {
        handle(List.of(message));
    }

    @Override
    public void handle(List<Message<T>> messages) throws Exception {
        handler.handle(new ArrayList<>(messages));
        var byKey = messages.stream().collect(Collectors.groupingBy(Repeater::keyOf));
        try {
            for (var added : byKey.values()) {
                // No list is longer than the one that the handler has accepted.
                var run = nextRun(added);
                for (int start = 0; start < run.size(); start += messages.size()) {
                    handler.handle(new ArrayList<>(run.subList(start, Math.min(run.size(), start + messages.size()))));
                }
            }
        } catch (DeclinedException declined) {
            throw declined;
        } catch (Exception | AssertionError error) {
            // Throwing it would blame the new message for an earlier one.
            failure.compareAndSet(null, error);
        }
    }

    /** @throws AssertionError if the handler has failed for a repeat since the last call of this method */
    public void verify() {
        var error = failure.getAndSet(null);
        if (error != null) {
            throw new AssertionError("the handler failed for a message that it had already handled: " + error, error);
        }
    }

    private List<Message<T>> nextRun(List<Message<T>> added) {
        var first = added.getFirst();
        var run = new ArrayList<>(latest.getOrDefault(keyOf(first), List.of()));
        // A message comes again if one of its repeats was declined.
        run.removeIf(earlier -> added.stream().anyMatch(message -> message.id().equals(earlier.id())));
        run.addAll(added);
        run.replaceAll(message -> message.redelivered(first));
        latest.put(keyOf(first), List.copyOf(run.subList(Math.max(0, run.size() - EARLIER_MESSAGES), run.size())));
        return run;
    }

    private static String keyOf(Message<?> message) {
        return message.keyBytes().map(Arrays::toString).orElse("shard " + message.shard());
    }
}
