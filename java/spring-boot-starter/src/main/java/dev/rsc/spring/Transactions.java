package dev.rsc.spring;

import dev.rsc.BatchHandler;
import dev.rsc.Message;
import java.util.ArrayList;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.concurrent.CancellationException;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.beans.factory.BeanFactoryUtils;
import org.springframework.context.ApplicationContext;
import org.springframework.core.KotlinDetector;
import org.springframework.transaction.ConfigurableTransactionManager;
import org.springframework.transaction.TransactionExecution;
import org.springframework.transaction.TransactionExecutionListener;
import org.springframework.transaction.TransactionManager;
import org.springframework.transaction.annotation.AnnotationTransactionAttributeSource;
import org.springframework.transaction.interceptor.RollbackRuleAttribute;
import org.springframework.transaction.interceptor.RuleBasedTransactionAttribute;
import org.springframework.transaction.interceptor.TransactionAttribute;
import org.springframework.transaction.interceptor.TransactionAttributeSource;
import org.springframework.transaction.interceptor.TransactionInterceptor;
import org.springframework.util.ClassUtils;

/**
 * Keeps a call that fails or is cancelled from committing half its work, which its retry would take for all of it.
 *
 * <p>It is loaded only if the application has spring-tx.
 */
final class Transactions {
    private static final Logger LOGGER = LoggerFactory.getLogger(Transactions.class);
    private static final ThreadLocal<RunningCall> CALL = new ThreadLocal<>();
    private static final TransactionExecutionListener GUARD = new CancellationGuard();

    /**
     * @param message any of the call's messages, which share its cancellation
     * @param ownTransaction the name of the transaction that surrounds the listener's method
     * @param cleanups the other transactions that have begun after the cancellation
     */
    private record RunningCall(Message<?> message, String ownTransaction, Set<TransactionExecution> cleanups) {}

    private Transactions() {}

    /** Adjusts the application's transaction managers, and the rollback rules of its listeners. */
    static void prepare(ApplicationContext context, List<Listener> listeners) {
        if (listeners.isEmpty()) {
            return;
        }
        BeanFactoryUtils.beansOfTypeIncludingAncestors(context, TransactionManager.class)
                .forEach(Transactions::addGuard);
        for (var listener : listeners) {
            for (var source : sourcesOf(context, listener)) {
                // Spring keeps the rules of an interface's method apart from those of its implementation.
                for (var method : List.of(listener.declared, listener.method)) {
                    rollBackOnAnyException(listener, source, source.getTransactionAttribute(method, listener.type));
                }
            }
        }
    }

    /** Returns a handler whose transactions know of its cancellation. */
    static BatchHandler<Object> guarded(Listener listener, BatchHandler<Object> handler) {
        var ownTransaction = ClassUtils.getQualifiedMethodName(listener.declared, listener.type);
        return messages -> {
            CALL.set(new RunningCall(messages.get(0), ownTransaction, Collections.newSetFromMap(new WeakHashMap<>())));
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

    /** A proxy that the application has built itself can have a source that is no bean. */
    private static Set<TransactionAttributeSource> sourcesOf(ApplicationContext context, Listener listener) {
        var sources = Collections.<TransactionAttributeSource>newSetFromMap(new IdentityHashMap<>());
        sources.addAll(context.getBeansOfType(TransactionAttributeSource.class).values());
        for (var bean = listener.bean; bean instanceof Advised proxy; bean = AopProxyUtils.getSingletonTarget(bean)) {
            for (var advisor : proxy.getAdvisors()) {
                if (advisor.getAdvice() instanceof TransactionInterceptor interceptor) {
                    sources.add(interceptor.getTransactionAttributeSource());
                }
            }
        }
        return sources;
    }

    /** By default, Spring commits after a checked exception, which Kotlin and Lombok throw without declaring it. */
    private static void rollBackOnAnyException(
            Listener listener, TransactionAttributeSource source, TransactionAttribute attribute) {
        if (attribute == null) {
            return;
        }
        if (source instanceof AnnotationTransactionAttributeSource
                && attribute instanceof RuleBasedTransactionAttribute ruleBased) {
            // This source caches one attribute for each method and class, so no other method is affected. The rule
            // for the closest superclass wins, so `noRollbackFor` still applies.
            var rules = new ArrayList<>(ruleBased.getRollbackRules());
            rules.add(new RollbackRuleAttribute(Throwable.class));
            ruleBased.setRollbackRules(rules);
            return;
        }
        var mayThrowChecked =
                listener.declared.getExceptionTypes().length > 0 || KotlinDetector.isKotlinType(listener.type);
        if (mayThrowChecked && !attribute.rollbackOn(new Exception())) {
            throw Listener.refusal(listener.declared, "would commit half its work after a checked exception; "
                    + "add a rule to its transaction that rolls back on Exception");
        }
    }

    private static final class CancellationGuard implements TransactionExecutionListener {
        /** The listener's own transaction is no cleanup, even if an aspect delays or repeats it. */
        @Override
        public void beforeBegin(TransactionExecution transaction) {
            var call = CALL.get();
            if (isCancelled(call) && !call.ownTransaction().equals(transaction.getTransactionName())) {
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
