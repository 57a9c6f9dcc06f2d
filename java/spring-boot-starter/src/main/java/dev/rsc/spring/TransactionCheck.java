package dev.rsc.spring;

import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import org.springframework.context.ApplicationContext;
import org.springframework.objenesis.SpringObjenesis;
import org.springframework.transaction.interceptor.TransactionAttributeSource;

/** Refuses a listener that could fail and still commit. It is loaded only if the application has spring-tx. */
final class TransactionCheck {
    private TransactionCheck() {}

    static void check(ApplicationContext context, Class<?> type, Method method) {
        for (var source : context.getBeansOfType(TransactionAttributeSource.class).values()) {
            var attribute = source.getTransactionAttribute(method, type);
            for (var declared : method.getExceptionTypes()) {
                if (attribute != null && !attribute.rollbackOn(exampleOf(declared))) {
                    throw Listener.refusal(method, "would commit half its work when it throws " + declared.getName()
                            + "; write @Transactional(rollbackFor = "
                            + (Exception.class.isAssignableFrom(declared) ? "Exception" : "Throwable")
                            + ".class), or rollbackOn in Jakarta's annotation");
                }
            }
        }
    }

    /** Spring's rules judge an instance. That of an abstract class is one of its nearest concrete superclass. */
    private static Throwable exampleOf(Class<?> exception) {
        if (Modifier.isAbstract(exception.getModifiers())) {
            return exampleOf(exception.getSuperclass());
        }
        return (Throwable) new SpringObjenesis().newInstance(exception);
    }
}
