package dev.rsc.spring;

import dev.rsc.BatchHandler;
import dev.rsc.Batches;
import dev.rsc.RscConsumer;
import dev.rsc.RscException;
import java.lang.reflect.Method;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.aop.framework.autoproxy.AutoProxyUtils;
import org.springframework.aop.scope.ScopedProxyUtils;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.SmartLifecycle;
import org.springframework.core.MethodIntrospector;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.annotation.AnnotationUtils;
import org.springframework.core.task.VirtualThreadTaskExecutor;
import org.springframework.util.ClassUtils;

/**
 * Finds the methods with {@link RscListener}, and runs their consumers. With {@code rsc.auto-startup=false}, inject it
 * to call {@link #start}.
 */
public final class RscListenerRegistry implements SmartInitializingSingleton, SmartLifecycle, AutoCloseable {
    private static final Logger LOGGER = LoggerFactory.getLogger(RscListenerRegistry.class);
    private static final String SHUTDOWN_TIMEOUT = "spring.lifecycle.timeout-per-shutdown-phase";
    private static final Duration DEFAULT_SHUTDOWN_TIMEOUT = Duration.ofSeconds(30);
    private static final int FIRST_JAVA_WITH_VIRTUAL_THREADS = 21;

    private final ConfigurableApplicationContext context;
    private final Clients clients;
    private final ThreadLocal<Boolean> isInListener = ThreadLocal.withInitial(() -> false);
    private final List<Listener> listeners = new ArrayList<>();
    private final List<ListenerContainer> containers = new CopyOnWriteArrayList<>();
    private volatile boolean isRunning;

    RscListenerRegistry(ConfigurableApplicationContext context, Clients clients) {
        this.context = context;
        this.clients = clients;
    }

    @Override
    public void afterSingletonsInstantiated() {
        var beans = context.getBeanFactory();
        for (var name : beans.getBeanNamesForType(Object.class)) {
            var type = ScopedProxyUtils.isScopedTarget(name) ? null : AutoProxyUtils.determineTargetClass(beans, name);
            if (type != null && AnnotationUtils.isCandidateClass(type, RscListener.class)) {
                addListeners(name, ClassUtils.getUserClass(type));
            }
        }
        clients.servers().prepare(listeners);
    }

    private void addListeners(String name, Class<?> type) {
        MethodIntrospector.MetadataLookup<RscListener> lookup =
                method -> AnnotatedElementUtils.findMergedAnnotation(method, RscListener.class);
        Map<Method, RscListener> methods;
        try {
            methods = MethodIntrospector.selectMethods(type, lookup);
        } catch (IllegalStateException unresolvable) {
            // A library's bean can refer to optional classes that are missing.
            LOGGER.debug("failed to look for listeners bean={}", name, unresolvable);
            return;
        }
        methods.forEach((method, annotation) -> {
            if (ClassUtils.isPresent("org.springframework.transaction.TransactionDefinition", null)) {
                TransactionCheck.check(context, type, method);
            }
            listeners.add(new Listener(context.getBean(name), type, method, annotation, context.getEnvironment()));
        });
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
                var handler = clients.servers().intercept(Observations.observed(listener, clients.observations()));
                containers.add(new ListenerContainer(listener, () -> startConsumer(listener, handler)));
            }
            isRunning = true;
        } catch (RuntimeException error) {
            var failed = listeners.get(containers.size());
            stop();
            throw new RscException("the listener of " + failed + " has not started: " + error.getMessage(), error);
        }
    }

    private RscConsumer startConsumer(Listener listener, BatchHandler<Object> handler) {
        var builder = clients.configure(RscConsumer.builder(listener.stream, listener.group)).shutdownHook(false);
        listener.options.applyTo(builder);
        var usesVirtualThreads =
                context.getEnvironment().getProperty("spring.threads.virtual.enabled", Boolean.class, false);
        if (usesVirtualThreads && Runtime.version().feature() >= FIRST_JAVA_WITH_VIRTUAL_THREADS) {
            builder.threadFactory(
                    new VirtualThreadTaskExecutor("rsc-" + listener.stream + "-").getVirtualThreadFactory());
        }
        BatchHandler<Object> marked = messages -> {
            isInListener.set(true);
            try {
                handler.handle(messages);
            } finally {
                isInListener.remove();
            }
        };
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

    /** Stops all listeners at once, and waits for their drains. In a listener, it does not wait. */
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
        var drains = containers.stream().map(ListenerContainer::stop).toArray(CompletableFuture<?>[]::new);
        containers.clear();
        return isInListener.get() ? CompletableFuture.completedFuture(null) : CompletableFuture.allOf(drains);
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

    /** Returns why each running listener that is not ready is so, by {@code stream/group}. */
    public Map<String, String> problems() {
        var problems = new TreeMap<String, String>();
        for (var container : containers) {
            var readiness = container.readiness();
            if (!readiness.isReady()) {
                problems.put(container.listener.toString(), readiness.reason());
            }
        }
        return problems;
    }
}
