package dev.rsc.spring;

import dev.rsc.BatchHandler;
import dev.rsc.Message;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Proxy;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.concurrent.CancellationException;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.BeanFactoryUtils;
import org.springframework.context.ApplicationContext;
import org.springframework.core.KotlinDetector;
import org.springframework.objenesis.SpringObjenesis;
import org.springframework.transaction.ConfigurableTransactionManager;
import org.springframework.transaction.TransactionExecution;
import org.springframework.transaction.TransactionExecutionListener;
import org.springframework.transaction.TransactionManager;
import org.springframework.transaction.annotation.AnnotationTransactionAttributeSource;
import org.springframework.transaction.interceptor.DelegatingTransactionAttribute;
import org.springframework.transaction.interceptor.RuleBasedTransactionAttribute;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.transaction.interceptor.TransactionAttribute;
import org.springframework.transaction.interceptor.TransactionAttributeSource;
import org.springframework.util.ClassUtils;

/**
 * Keeps a call that fails or is cancelled from committing half its work, which its retry would take for all of it.
 *
 * <p>It is loaded only if the application has spring-tx.
 */
final class Transactions {
    private static final Logger LOGGER = LoggerFactory.getLogger(Transactions.class);
    /** A {@code ScopedValue} would reach the threads that a call forks, and {@code cleanups} is not thread-safe. */
    private static final ThreadLocal<RunningCall> CALL = new ThreadLocal<>();
    private static final TransactionExecutionListener GUARD = new CancellationGuard();

    /**
     * @param message any of the call's messages, which share its cancellation
     * @param cleanups the transactions that have begun after the cancellation, other than the listener's own
     */
    private record RunningCall(Listener listener, Message<?> message, Set<TransactionExecution> cleanups) {}

    private Transactions() {}

    /** Adjusts the application's transaction managers, and the rollback rules of its listeners. */
    static void prepare(ApplicationContext context, List<Listener> listeners) {
        if (listeners.isEmpty()) {
            return;
        }
        BeanFactoryUtils.beansOfTypeIncludingAncestors(context, TransactionManager.class)
                .forEach(Transactions::addGuard);
        for (var listener : listeners) {
            for (var interceptor : interceptorsOf(context, listener)) {
                var source = interceptor.getTransactionAttributeSource();
                if (source == null) {
                    continue;
                }
                checkFixedRules(listener, source.getTransactionAttribute(listener.method, listener.type));
                if (!(source instanceof ListenerAwareSource)) {
                    interceptor.setTransactionAttributeSource(new ListenerAwareSource(source));
                }
            }
        }
    }

    /** Returns a handler whose transactions know of its cancellation. */
    static BatchHandler<Object> guarded(Listener listener, BatchHandler<Object> handler) {
        return messages -> {
            CALL.set(new RunningCall(listener, messages.getFirst(), Collections.newSetFromMap(new WeakHashMap<>())));
            try {
                handler.handle(messages);
            } finally {
                CALL.remove();
            }
        };
    }

    private static void addGuard(String name, TransactionManager bean) {
        var target = Objects.requireNonNullElse(AopProxyUtils.getSingletonTarget(bean), bean);
        if (!(target instanceof ConfigurableTransactionManager manager)) {
            LOGGER.warn("a cancelled listener can commit through this transaction manager, unless it delegates to "
                    + "a bean that is a ConfigurableTransactionManager bean={}", name);
        } else if (!manager.getTransactionExecutionListeners().contains(GUARD)) {
            // The manager's own collection may be immutable, or in use.
            var extended = new ArrayList<>(manager.getTransactionExecutionListeners());
            extended.add(GUARD);
            manager.setTransactionExecutionListeners(extended);
        }
    }

    /** A proxy that the application has built itself can have an interceptor that is no bean. */
    private static List<TransactionAspectSupport> interceptorsOf(ApplicationContext context, Listener listener) {
        var interceptors = new ArrayList<>(
                BeanFactoryUtils.beansOfTypeIncludingAncestors(context, TransactionAspectSupport.class).values());
        for (var layer : ListenerBeans.layersOf(listener.bean)) {
            if (layer instanceof Advised proxy) {
                for (var advisor : proxy.getAdvisors()) {
                    if (advisor.getAdvice() instanceof TransactionAspectSupport interceptor) {
                        interceptors.add(interceptor);
                    }
                }
            } else if (AopUtils.isAopProxy(layer) && isAnnotated(listener)) {
                throw Listener.refusal(listener.declared, "would commit half its work after a checked exception, "
                        + "because an opaque proxy hides its transaction's rules; remove setOpaque(true)");
            }
        }
        return interceptors;
    }

    private static boolean isAnnotated(Listener listener) {
        var annotations = new AnnotationTransactionAttributeSource(/* publicMethodsOnly= */ false);
        return annotations.hasTransactionAttribute(listener.declared, listener.type);
    }

    /** An attribute without a list of rules cannot be extended, because it does not show what it exempts on purpose. */
    private static void checkFixedRules(Listener listener, TransactionAttribute attribute) {
        if (attribute == null || attribute instanceof RuleBasedTransactionAttribute) {
            return;
        }
        var thrown = new ArrayList<>(List.of(listener.declared.getExceptionTypes()));
        if (KotlinDetector.isKotlinType(listener.type)) {
            thrown.add(Exception.class);
        }
        for (var type : thrown) {
            var isChecked = !RuntimeException.class.isAssignableFrom(type) && !Error.class.isAssignableFrom(type);
            if (isChecked && !attribute.rollbackOn(exampleOf(type))) {
                throw Listener.refusal(listener.declared, "would commit half its work after " + type.getName()
                        + "; add a rule to its transaction that rolls back on Exception");
            }
        }
    }

    /** It calls no constructor. The closest superclass stands in for an abstract class. */
    private static Throwable exampleOf(Class<?> type) {
        return Modifier.isAbstract(type.getModifiers())
                ? exampleOf(type.getSuperclass())
                : (Throwable) new SpringObjenesis().newInstance(type);
    }

    private static String ownTransactionOf(Listener listener) {
        return ClassUtils.getQualifiedMethodName(listener.declared, listener.type);
    }

    /** Gives a listener its {@link OwnTransaction} during a call. Everything else gets the application's attributes. */
    private record ListenerAwareSource(TransactionAttributeSource source) implements TransactionAttributeSource {
        @Override
        public boolean isCandidateClass(Class<?> targetClass) {
            return source.isCandidateClass(targetClass);
        }

        @Override
        public TransactionAttribute getTransactionAttribute(Method method, Class<?> targetClass) {
            var attribute = source.getTransactionAttribute(method, targetClass);
            var call = CALL.get();
            return attribute != null && call != null && isListener(call.listener(), method, targetClass)
                    ? new OwnTransaction(attribute, ownTransactionOf(call.listener()))
                    : attribute;
        }

        /**
         * The method can be an interface's, a superclass's or a bridge, so only its name is certain. The class can be a
         * generated subclass, or a further proxy.
         */
        private static boolean isListener(Listener listener, Method method, Class<?> targetClass) {
            return method.getName().equals(listener.declared.getName())
                    && (targetClass == null
                            || listener.type.isAssignableFrom(targetClass)
                            || Proxy.isProxyClass(targetClass));
        }
    }

    /** The attribute of the transaction that surrounds a listener's method. */
    private static final class OwnTransaction extends DelegatingTransactionAttribute {
        private final TransactionAttribute configured;
        private final String name;

        OwnTransaction(TransactionAttribute configured, String name) {
            super(configured);
            this.configured = configured;
            this.name = name;
        }

        @Override
        public String getName() {
            return name;
        }

        /** If no rule matches, Spring commits after a checked exception, which Kotlin and Lombok do not declare. */
        @Override
        public boolean rollbackOn(Throwable error) {
            var matchesNoRule = configured instanceof RuleBasedTransactionAttribute ruleBased
                    && ruleBased.getRollbackRules().stream().allMatch(rule -> rule.getDepth(error) < 0);
            return matchesNoRule || configured.rollbackOn(error);
        }
    }

    private static final class CancellationGuard implements TransactionExecutionListener {
        /** The listener's own transaction is no cleanup, even if an aspect delays or repeats it. */
        @Override
        public void beforeBegin(TransactionExecution transaction) {
            var call = CALL.get();
            if (isCancelled(call) && !ownTransactionOf(call.listener()).equals(transaction.getTransactionName())) {
                call.cleanups().add(transaction);
            }
        }

        /** Spring rolls back after any exception from here that is not a {@code TransactionException}. */
        @Override
        public void beforeCommit(TransactionExecution transaction) {
            var call = CALL.get();
            if (isCancelled(call) && !transaction.isReadOnly() && !call.cleanups().contains(transaction)) {
                throw new CancellationException("the transaction is rolled back, because the listener's call was "
                        + "cancelled: " + call.message().cancellation().orElseThrow());
            }
        }

        private static boolean isCancelled(RunningCall call) {
            return call != null && call.message().isCancelled();
        }
    }
}
