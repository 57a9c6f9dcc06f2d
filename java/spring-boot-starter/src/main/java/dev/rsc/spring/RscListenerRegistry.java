package dev.rsc.spring;

import dev.rsc.BatchHandler;
import dev.rsc.Batches;
import dev.rsc.RscConsumer;
import dev.rsc.RscException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.SmartLifecycle;
import org.springframework.util.ClassUtils;

/**
 * Finds the methods with {@link RscListener}, and runs their consumers. With {@code rsc.auto-startup=false}, inject it
 * to call {@link #start}.
 */
public final class RscListenerRegistry implements SmartInitializingSingleton, SmartLifecycle, AutoCloseable {
    private static final Logger LOGGER = LoggerFactory.getLogger(RscListenerRegistry.class);
    private static final String SHUTDOWN_TIMEOUT = "spring.lifecycle.timeout-per-shutdown-phase";
    private static final Duration DEFAULT_SHUTDOWN_TIMEOUT = Duration.ofSeconds(30);
    private static final boolean HAS_TRANSACTIONS =
            ClassUtils.isPresent("org.springframework.transaction.TransactionDefinition", null);

    private final ConfigurableApplicationContext context;
    private final Clients clients;
    private final ScopedValue<Listener> runningListener = ScopedValue.newInstance();
    private final List<Listener> listeners = new ArrayList<>();
    private final List<ListenerContainer> containers = new CopyOnWriteArrayList<>();
    private volatile boolean isRunning;
    private volatile boolean hasRun;

    RscListenerRegistry(ConfigurableApplicationContext context, Clients clients) {
        this.context = context;
        this.clients = clients;
    }

    @Override
    public void afterSingletonsInstantiated() {
        for (var found : ListenerBeans.find(context.getBeanFactory())) {
            found.methods().forEach((method, annotation) ->
                    add(new Listener(found.bean(), found.type(), method, annotation, context, clients.codec())));
        }
        if (HAS_TRANSACTIONS) {
            Transactions.prepare(context, listeners);
        }
        clients.servers().prepare(listeners);
    }

    private void add(Listener added) {
        for (var other : listeners) {
            if (other.stream.equals(added.stream) && other.group.equals(added.group)) {
                throw Listener.refusal(added.declared, "has the same stream and group as "
                        + ClassUtils.getQualifiedMethodName(other.declared) + " (" + added + "), so each would get "
                        + "only some of the messages, whatever their type; write one listener for a sealed interface "
                        + "with @JsonTypeInfo, or give each listener its own group");
            }
        }
        listeners.add(added);
    }

    /** Starts all listeners, or none. It fails if one has not joined its group within 10 s. */
    @Override
    public synchronized void start() {
        if (isRunning) {
            return;
        }
        try {
            for (var listener : listeners) {
                warnIfDrainOutlastsShutdown(listener);
                var handler = handlerOf(listener);
                containers.add(new ListenerContainer(listener, () -> startConsumer(listener, handler)));
            }
            isRunning = true;
            hasRun = true;
        } catch (RuntimeException error) {
            var failed = listeners.get(containers.size());
            stop();
            throw new RscException("the listener of " + failed + " has not started: " + error.getMessage(), error);
        }
    }

    private BatchHandler<Object> handlerOf(Listener listener) {
        var observed = Observations.observed(listener, clients.observations());
        return clients.servers().intercept(HAS_TRANSACTIONS ? Transactions.guarded(listener, observed) : observed);
    }

    /** It ignores {@code spring.threads.virtual.enabled}; see {@link RscConsumer.Builder#threadFactory}. */
    private RscConsumer startConsumer(Listener listener, BatchHandler<Object> handler) {
        var builder = clients.configure(RscConsumer.builder(listener.stream, listener.group)).shutdownHook(false);
        builder.codec(listener.codec);
        listener.options.applyTo(builder);
        BatchHandler<Object> marked = messages -> ScopedValue.where(runningListener, listener).call(() -> {
            handler.handle(messages);
            return null;
        });
        if (listener.takesList) {
            var batches = new Batches(listener.options.maxMessages(), listener.options.perKey());
            return builder.startBatches(listener.payloadType, batches, marked);
        }
        return builder.<Object>start(listener.payloadType, message -> marked.handle(List.of(message)));
    }

    private void warnIfDrainOutlastsShutdown(Listener listener) {
        var phase = Binder.get(context.getEnvironment()).bind(SHUTDOWN_TIMEOUT, Duration.class)
                .orElse(DEFAULT_SHUTDOWN_TIMEOUT);
        if (listener.options.longestDrain().compareTo(phase) >= 0) {
            LOGGER.warn(
                    "a listener's drain can outlast the shutdown phase, after which Spring stops the beans that it "
                            + "uses; raise {} listener={} drain={} phase={}",
                    SHUTDOWN_TIMEOUT, listener, listener.options.longestDrain(), phase);
        }
    }

    /** Stops all listeners at once, and waits for their drains. A listener that calls it does not wait for its own. */
    @Override
    public void stop() {
        beginStop().join();
    }

    @Override
    public void stop(Runnable callback) {
        beginStop().thenRun(callback);
    }

    private synchronized CompletableFuture<Void> beginStop() {
        isRunning = false;
        var drains = new ArrayList<CompletableFuture<Void>>();
        for (var container : containers) {
            var drain = container.stop();
            if (!runningListener.isBound() || container.listener != runningListener.get()) {
                drains.add(drain);
            }
        }
        containers.clear();
        return CompletableFuture.allOf(drains.toArray(CompletableFuture<?>[]::new));
    }

    /** Stops the listeners of a context whose startup has failed in another bean. */
    @Override
    public void close() {
        stop();
    }

    @Override
    public boolean isRunning() {
        return isRunning;
    }

    @Override
    public boolean isAutoStartup() {
        return clients.properties().autoStartup();
    }

    boolean hasListeners() {
        return !listeners.isEmpty();
    }

    /**
     * Returns why each listener that is not ready is so, by {@code stream/group}. With {@code rsc.auto-startup=false},
     * it is empty until the first start.
     */
    public Map<String, String> problems() {
        var problems = new TreeMap<String, String>();
        if (!isRunning && (hasRun || isAutoStartup())) {
            listeners.forEach(listener -> problems.put(listener.toString(), "the listener is not running"));
        }
        for (var container : containers) {
            var readiness = container.readiness();
            if (!readiness.isReady()) {
                problems.put(container.listener.toString(), readiness.reason());
            }
        }
        return problems;
    }
}
