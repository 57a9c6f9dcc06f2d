package dev.rsc.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.awaitility.Awaitility.await;

import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicReference;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.ExtendWith;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.boot.test.system.CapturedOutput;
import org.springframework.boot.test.system.OutputCaptureExtension;
import org.springframework.scheduling.annotation.Async;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.RollbackOn;
import org.springframework.transaction.annotation.Transactional;

@Timeout(120)
@ExtendWith(OutputCaptureExtension.class)
class LifecycleTest {
    private final ApplicationContextRunner runner =
            new ApplicationContextRunner().withConfiguration(AutoConfigurations.of(RscAutoConfiguration.class));
    private final ApplicationContextRunner withoutServers = runner.withPropertyValues("rsc.auto-startup=false");

    static class ReturnsFuture {
        @RscListener(stream = "orders", group = "g")
        CompletableFuture<Void> bill(String order) {
            return null;
        }
    }

    @Async
    static class IsAsync {
        @RscListener(stream = "orders", group = "g")
        void bill(String order) {}
    }

    static class CommitsWhenInterrupted {
        @RscListener(stream = "orders", group = "g")
        @Transactional(rollbackFor = IOException.class)
        void bill(String order) throws IOException, InterruptedException {}
    }

    @EnableTransactionManagement
    static class DefaultRules {}

    @EnableTransactionManagement(rollbackOn = RollbackOn.ALL_EXCEPTIONS)
    static class AlwaysRollsBack {}

    static class Billing implements AutoCloseable {
        final BlockingQueue<String> events = new LinkedBlockingQueue<>();

        @Autowired
        ObjectProvider<RscListenerRegistry> registry;

        @RscListener(stream = "orders", group = "g", drainTimeout = "1m")
        void bill(String order) {
            events.add("started");
            var listeners = registry.getObject();
            events.add("waiting");
            await().atMost(Duration.ofMinutes(1)).until(() -> !listeners.isRunning());
            events.add("finished");
        }

        @Override
        public void close() {
            events.add("closed");
        }
    }

    @Test
    void listenerThatCouldRunItsKeyTwiceIsRefused() {
        for (var listener : List.of(ReturnsFuture.class, IsAsync.class)) {
            withoutServers.withUserConfiguration(listener).run(context -> {
                assertThat(context).getFailure().hasMessageContaining("bill must return void and must not be @Async");
            });
        }
    }

    @Test
    void durationWithoutAUnitIsRefused() {
        var application = withoutServers.withUserConfiguration(Billing.class);
        application.withPropertyValues("rsc.consumer.retry-for=${hour}", "hour=3600").run(context -> {
            assertThat(context).getFailure().hasMessageContainingAll("Billing.bill", "retry-for", "needs a unit");
        });
    }

    @Test
    void listenerThatCouldFailAndCommitIsRefused() {
        withoutServers.withUserConfiguration(DefaultRules.class, CommitsWhenInterrupted.class).run(context -> {
            assertThat(context).getFailure()
                    .hasMessageContainingAll("InterruptedException", "rollbackFor = Exception.class");
        });
        withoutServers.withUserConfiguration(AlwaysRollsBack.class, CommitsWhenInterrupted.class).run(context -> {
            assertThat(context.getBean(RscListenerRegistry.class).isRunning()).isFalse();
        });
    }

    @Test
    void listenerThatCannotJoinFailsTheStartup() {
        runner.withPropertyValues("rsc.coordinator=http://127.0.0.1:1", "rsc.redis.url=redis://127.0.0.1:1")
                .withUserConfiguration(Billing.class)
                .run(context -> {
                    assertThat(context).getFailure().cause().hasMessageContainingAll("orders/g", "refused");
                });
    }

    static class StopsItself {
        @Autowired
        ObjectProvider<RscListenerRegistry> registry;

        @RscListener(stream = "orders", group = "g")
        void bill(String order) {
            registry.getObject().stop();
        }
    }

    @Test
    void listenerThatStopsTheListenersHasItsMessageAcknowledged() {
        runner.withUserConfiguration(RscTestServers.class, StopsItself.class).run(context -> {
            context.getBean(RscTemplate.class).publish("orders", "a", "order");
            context.getBean(RscTestServers.class).waitUntilConsumed("orders", "g", Duration.ofMinutes(1));
        });
    }

    /** A restart by DevTools closes the context in the same way. */
    @Test
    void closingDrainsBeforeTheBeansCloseAndLeavesNoChild(CapturedOutput output) {
        var billing = new AtomicReference<Billing>();
        runner.withUserConfiguration(RscTestServers.class, Billing.class).run(context -> {
            billing.set(context.getBean(Billing.class));
            context.getBean(RscTemplate.class).publish("orders", "a", "order");
            assertThat(List.of(billing.get().events.take(), billing.get().events.take())).contains("waiting");
            assertThat(Thread.getAllStackTraces().keySet())
                    .anyMatch(thread -> thread.getName().startsWith("rsc-listener") && !thread.isDaemon());
        });
        assertThat(billing.get().events).containsExactly("finished", "closed");
        assertThat(output).contains("can outlast the shutdown phase");
        await().atMost(Duration.ofMinutes(1)).until(() -> ProcessHandle.current().children().findAny().isEmpty());
    }
}
