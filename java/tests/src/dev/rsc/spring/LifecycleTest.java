package dev.rsc.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import com.fasterxml.jackson.databind.ObjectMapper;
import dev.rsc.Codec;
import jakarta.validation.Valid;
import java.io.IOException;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicReference;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.ExtendWith;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.aop.framework.ProxyFactoryBean;
import org.springframework.beans.factory.FactoryBean;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.LazyInitializationBeanFactoryPostProcessor;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.boot.test.system.CapturedOutput;
import org.springframework.boot.test.system.OutputCaptureExtension;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Lazy;
import org.springframework.scheduling.annotation.Async;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.interceptor.MatchAlwaysTransactionAttributeSource;
import org.springframework.transaction.interceptor.TransactionInterceptor;
import org.springframework.util.ClassUtils;
import org.springframework.validation.beanvalidation.OptionalValidatorFactoryBean;

@Timeout(120)
@ExtendWith(OutputCaptureExtension.class)
class LifecycleTest {
    private final ApplicationContextRunner runner =
            new ApplicationContextRunner().withConfiguration(AutoConfigurations.of(RscAutoConfiguration.class));
    private final ApplicationContextRunner withoutServers = runner.withPropertyValues("rsc.auto-startup=false");
    private final ApplicationContextRunner lazily = withoutServers.withInitializer(
            context -> context.addBeanFactoryPostProcessor(new LazyInitializationBeanFactoryPostProcessor()));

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

    static class Cancellations {
        @RscListener(stream = "orders", group = "g")
        void cancel(String order) throws IOException {}
    }

    static class Validates {
        @RscListener(stream = "orders", group = "g")
        void bill(@Valid String order) {}
    }

    static class Declines {
        @RscListener(stream = "orders", group = "g")
        void decline(@ValidOrder String order) throws IllegalStateException {}
    }

    @Retention(RetentionPolicy.RUNTIME)
    @interface ValidOrder {}

    interface Shipping {
        void ship(String order);
    }

    static class Shipper implements Shipping {
        @Override
        @RscListener(stream = "orders", group = "g")
        @Transactional
        public void ship(String order) {}
    }

    static class ShipperFactory implements FactoryBean<Shipping> {
        @Override
        public Shipping getObject() {
            return proxyOf(new Shipper());
        }

        @Override
        public Class<?> getObjectType() {
            return Shipping.class;
        }
    }

    static class ByInterface {
        @Bean
        Shipping shipping() {
            return proxyOf(new Shipper());
        }
    }

    static class Handler {}

    abstract static class AbstractHandler extends Handler {}

    static class OrderHandler extends AbstractHandler {
        @RscListener(stream = "orders", group = "g")
        void handle(String order) {}
    }

    static class BySuperclass {
        @Bean
        Handler handler() {
            return new OrderHandler();
        }
    }

    static class ByAbstractClass {
        @Bean
        AbstractHandler handler() {
            return new OrderHandler();
        }
    }

    static class LazyByOwnClass {
        @Bean
        @Lazy
        OrderHandler handler() {
            return new OrderHandler();
        }
    }

    static class Unused {
        Unused() {
            throw new IllegalStateException("an unused bean was created");
        }
    }

    static class UnusedBeans {
        @Bean
        String ofFinalType() {
            return new Unused().toString();
        }

        @Bean
        @Lazy
        Unused explicitlyLazy() {
            return new Unused();
        }
    }

    record FailingFactory(Class<?> getObjectType) implements FactoryBean<Object> {
        @Override
        public Object getObject() {
            throw new IllegalStateException("no product");
        }
    }

    static class ByProxyFactoryBean {
        @Bean
        ProxyFactoryBean shipping() {
            var factory = new ProxyFactoryBean();
            factory.setTarget(new Shipper());
            return factory;
        }
    }

    private static Shipping proxyOf(Shipping target) {
        return (Shipping) new ProxyFactory(target).getProxy();
    }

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
    void durationsOfTheCommandAreAccepted() {
        var application = withoutServers.withUserConfiguration(Billing.class);
        application.withPropertyValues(
                "rsc.consumer.retry-for=${limit}",
                "limit=1h 30m",
                "rsc.producer.publish-timeout=1.5 seconds",
                "rsc.redis.url=redis://127.0.0.1:1",
                "rsc.redis.connect-timeout=1s 500ms").run(context -> {
            assertThat(context.getBean(ConsumerProperties.class).retryFor()).hasMinutes(90);
            assertThat(context.getBean(RscProperties.class).producer().publishTimeout()).hasMillis(1_500);
        });
        for (var invalid : List.of("1h 30", "1h 30M", "soon")) {
            application.withPropertyValues("rsc.consumer.retry-for=" + invalid)
                    .run(context -> assertThat(context).getFailure().hasStackTraceContaining("retry-for"));
        }
    }

    @Test
    void listenerWhoseSharedRulesCommitAfterAFailureIsRefused() {
        var interceptor = new TransactionInterceptor();
        interceptor.setTransactionAttributeSource(new MatchAlwaysTransactionAttributeSource());
        var application = withoutServers.withBean(TransactionInterceptor.class, () -> interceptor);
        application.withUserConfiguration(Cancellations.class)
                .run(context -> assertThat(context).getFailure().hasMessageContaining("would commit half its work"));
        application.withUserConfiguration(Declines.class).run(LifecycleTest::assertHasListeners);
    }

    @Test
    void transactionBehindAnOpaqueProxyIsRefused() {
        var factory = new ProxyFactory(new Shipper());
        factory.setOpaque(true);
        withoutServers.withBean(Object.class, factory::getProxy)
                .run(context -> assertThat(context).getFailure().hasMessageContaining("opaque proxy"));
    }

    @Test
    void proxyAndItsTargetAreOneListener() {
        var target = new Shipper();
        var proxy = proxyOf(target);
        withoutServers.withBean("target", Shipper.class, () -> target)
                .withBean("proxy", Shipping.class, () -> proxy)
                .withBean("again", Shipping.class, () -> proxy)
                .run(context -> assertThat(ListenerBeans.find(context.getBeanFactory()))
                        .singleElement().matches(found -> found.bean() == proxy));
    }

    @Test
    void listenerIsFoundWhateverTypeItsBeanDeclares() {
        var beans = List.of(
                ShipperFactory.class, ByInterface.class, ByProxyFactoryBean.class, BySuperclass.class,
                ByAbstractClass.class, LazyByOwnClass.class);
        for (var bean : beans) {
            withoutServers.withUserConfiguration(bean).run(LifecycleTest::assertHasListeners);
            lazily.withUserConfiguration(bean).run(LifecycleTest::assertHasListeners);
        }
    }

    @Test
    void lazyApplicationStartsWithoutCreatingItsUnusedBeans() {
        lazily.withUserConfiguration(Unused.class, UnusedBeans.class, ByAbstractClass.class)
                .run(LifecycleTest::assertHasListeners);
    }

    @Test
    void unusedProductThatCannotBeCreatedFailsTheStartupOnlyIfItShowsListeners(CapturedOutput output) {
        withoutServers.withBean("unused", FailingFactory.class, () -> new FailingFactory(Shipping.class))
                .run(context -> assertThat(context).hasNotFailed());
        assertThat(output.getOut()).contains("do not start bean=unused");
        withoutServers.withBean(FailingFactory.class, () -> new FailingFactory(Shipper.class))
                .run(context -> assertThat(context).getFailure().hasRootCauseMessage("no product"));
    }

    @Test
    void listenerThatAppearsAfterTheStartupIsRefused() {
        withoutServers.withBean(Shipping.class, Shipper::new, definition -> definition.setLazyInit(true))
                .run(context -> assertThatThrownBy(() -> context.getBean(Shipping.class))
                        .hasMessageContaining("would never start"));
    }

    @Test
    void classIsScannedOnce() {
        withoutServers.withUserConfiguration(Cancellations.class).run(context -> {
            var first = ListenerBeans.find(context.getBeanFactory()).get(0);
            var second = ListenerBeans.find(context.getBeanFactory()).get(0);
            assertThat(second.methods()).isSameAs(first.methods());
        });
    }

    private static void assertHasListeners(ApplicationContext context) {
        assertThat(context.getBean(RscListenerRegistry.class).hasListeners()).isTrue();
    }

    @Test
    void listenersThatShareAGroupAreRefused() {
        withoutServers.withUserConfiguration(Billing.class, Cancellations.class).run(context -> {
            assertThat(context).getFailure()
                    .hasMessageContainingAll("Billing.bill", "Cancellations.cancel", "sealed interface");
        });
    }

    @Test
    void validationWithoutAValidatorIsRefused() {
        withoutServers.withUserConfiguration(Validates.class).run(context -> {
            assertThat(context).getFailure().hasMessageContaining("spring-boot-starter-validation");
        });
        withoutServers.withUserConfiguration(Declines.class).run(LifecycleTest::assertHasListeners);
    }

    /** Spring MVC defines such a validator. */
    @Test
    void validatorWithoutAProviderIsRefusedOnlyIfAListenerNeedsIt() {
        var empty = new OptionalValidatorFactoryBean();
        empty.setValidationProviderResolver(List::of);
        var application = withoutServers.withBean(OptionalValidatorFactoryBean.class, () -> empty);
        application.withUserConfiguration(Validates.class).run(context -> {
            assertThat(context).getFailure().hasMessageContaining("spring-boot-starter-validation");
        });
        application.withUserConfiguration(Declines.class).run(LifecycleTest::assertHasListeners);
    }

    @Test
    void jacksonSettingsWithoutAMapperAreRefused() {
        withoutServers.withPropertyValues("spring.jackson.property-naming-strategy=SNAKE_CASE").run(context -> {
            assertThat(context).getFailure().hasMessageContaining("spring.jackson.* cannot apply");
        });
    }

    @Test
    void jackson3IsUsedUnlessTheApplicationConfiguresJackson2(CapturedOutput output) throws ClassNotFoundException {
        var name = "tools.jackson.databind.ObjectMapper";
        assumeTrue(ClassUtils.isPresent(name, null), "only Boot 4 has Jackson 3");
        var application = withoutServers.withBean("new", Class.forName(name)).withBean("old", ObjectMapper.class);
        application.withBean("older", ObjectMapper.class)
                .run(context -> assertThat(context).getBean(Codec.class).isInstanceOf(Jackson3Codec.class));
        assertThat(output.getOut()).containsOnlyOnce("ignored=[old, older]");
        for (var setting :
                List.of("spring.jackson2.time-zone=UTC", "spring.http.converters.preferred-json-mapper=jackson2")) {
            application.withPropertyValues(setting)
                    .run(context -> assertThat(context).getBean(Codec.class).isInstanceOf(Jackson2Codec.class));
        }
    }

    @Test
    void severalMappersWithoutAPrimaryOneAreRefused() {
        withoutServers.withBean("one", ObjectMapper.class).withBean("other", ObjectMapper.class).run(context -> {
            assertThat(context).getFailure().hasMessageContainingAll("[one, other]", "Codec bean");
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

        final BlockingQueue<String> events = new LinkedBlockingQueue<>();
        private final CountDownLatch isShipping = new CountDownLatch(1);

        @RscListener(stream = "orders", group = "g")
        void bill(String order) throws InterruptedException {
            isShipping.await();
            registry.getObject().stop();
            events.add("stopped");
        }

        @RscListener(stream = "orders", group = "shipping")
        void ship(String order) {
            isShipping.countDown();
            await().during(Duration.ofMillis(500)).until(() -> !registry.getObject().isRunning());
            events.add("shipped");
        }
    }

    @Test
    void listenerThatStopsTheListenersWaitsForTheOthersAndHasItsMessageAcknowledged() {
        runner.withUserConfiguration(RscTestServers.class, StopsItself.class).run(context -> {
            context.getBean(RscTemplate.class).publish("orders", "a", "order");
            context.getBean(RscTestServers.class).waitUntilConsumed("orders", "g", Duration.ofMinutes(1));
            assertThat(context.getBean(StopsItself.class).events).containsExactly("shipped", "stopped");
        });
    }

    /** A restart by DevTools closes the context in the same way. */
    @Test
    void closingDrainsBeforeTheBeansCloseAndLeavesNoChild(CapturedOutput output) {
        var billing = new AtomicReference<Billing>();
        runner.withUserConfiguration(RscTestServers.class, Billing.class).run(context -> {
            billing.set(context.getBean(Billing.class));
            context.getBean(RscListenerRegistry.class).stop();
            assertThat(ApplicationTest.healthOf(context)).isEqualTo("DOWN");
            context.getBean(RscListenerRegistry.class).start();
            assertThat(ApplicationTest.healthOf(context)).isEqualTo("UP");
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
