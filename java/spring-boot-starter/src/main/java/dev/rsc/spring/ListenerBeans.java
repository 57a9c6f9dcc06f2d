package dev.rsc.spring;

import dev.rsc.ConfigException;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.ArrayList;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.stream.Stream;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.aop.framework.ProxyConfig;
import org.springframework.aop.framework.autoproxy.AutoProxyUtils;
import org.springframework.aop.scope.ScopedProxyUtils;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.BeanCreationException;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.FactoryBean;
import org.springframework.beans.factory.annotation.AnnotatedBeanDefinition;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.DecoratingProxy;
import org.springframework.core.MethodIntrospector;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.annotation.AnnotationUtils;
import org.springframework.util.ClassUtils;

/** Finds the beans that have methods with {@link RscListener}. */
final class ListenerBeans {
    private static final Logger LOGGER = LoggerFactory.getLogger(ListenerBeans.class);
    /** Scanning a class takes far longer than creating a bean, and an application may create one for each request. */
    private static final ClassValue<Map<Method, RscListener>> LISTENERS = new ClassValue<>() {
        @Override
        protected Map<Method, RscListener> computeValue(Class<?> type) {
            return scanMethods(type);
        }
    };

    /** {@code type} is the class behind the bean's proxies, and has the {@code methods}. */
    record Found(Object bean, Class<?> type, Map<Method, RscListener> methods) {}

    private ListenerBeans() {}

    /** Returns each object once, as its outermost proxy. Afterwards, no bean with further listeners can be created. */
    static List<Found> find(ConfigurableListableBeanFactory beans) {
        Map<String, Found> byName;
        int singletons;
        // A scan can create lazy beans, which only then show their classes.
        do {
            singletons = beans.getSingletonCount();
            byName = scan(beans);
        } while (singletons != beans.getSingletonCount());
        beans.addBeanPostProcessor(new RefuseLateListeners(beans, Set.copyOf(byName.keySet())));

        var covered = Collections.newSetFromMap(new IdentityHashMap<>());
        byName.values().forEach(found -> layersOf(found.bean()).stream().skip(1).forEach(covered::add));
        var distinct = new ArrayList<Found>();
        for (var found : byName.values()) {
            if (covered.add(found.bean())) {
                distinct.add(found);
            }
        }
        return distinct;
    }

    /** Returns a bean, its target if it is a proxy, and so on. */
    static List<Object> layersOf(Object bean) {
        return Stream.iterate(bean, Objects::nonNull, AopProxyUtils::getSingletonTarget).toList();
    }

    /**
     * Returns whether a bean could have listeners that its declared type does not show. Lazy initialization would never
     * create it, because nothing injects a listener.
     */
    static boolean mayHideListeners(BeanDefinition definition, Class<?> declaredType) {
        var factoryMethod =
                definition instanceof AnnotatedBeanDefinition annotated ? annotated.getFactoryMethodMetadata() : null;
        var origin = factoryMethod != null ? factoryMethod.getDeclaringClassName() : definition.getBeanClassName();
        var isFromSpring = origin != null && origin.startsWith("org.springframework.");
        var mayBeSubtype = factoryMethod != null
                ? !Modifier.isFinal(declaredType.getModifiers())
                : Modifier.isAbstract(declaredType.getModifiers()) || declaredType == Object.class;
        return !isFromSpring && mayBeSubtype;
    }

    private static Map<String, Found> scan(ConfigurableListableBeanFactory beans) {
        var byName = new LinkedHashMap<String, Found>();
        for (var name : beans.getBeanNamesForType(Object.class)) {
            var type = ScopedProxyUtils.isScopedTarget(name) ? null : targetClassOf(beans, name);
            var methods = listenersOf(type);
            if (!methods.isEmpty()) {
                byName.put(name, new Found(beans.getBean(name), ClassUtils.getUserClass(type), methods));
            }
        }
        return byName;
    }

    /** Returns the class behind a bean's proxies, or {@code null} if it is unknown. */
    private static Class<?> targetClassOf(ConfigurableListableBeanFactory beans, String name) {
        var singleton = beans.getSingleton(name);
        var isProduct = singleton instanceof FactoryBean<?> factory && factory.isSingleton()
                || beans.isTypeMatch(BeanFactory.FACTORY_BEAN_PREFIX + name, ProxyConfig.class);
        if (isProduct) {
            try {
                return targetClassOf(beans.getBean(name));
            } catch (BeanCreationException error) {
                // Spring alone never creates an unused product, so this is fatal only if its type shows listeners.
                LOGGER.warn("failed to create a FactoryBean's product, so any listeners in it do not start bean={} "
                        + "error={}", name, error.getMostSpecificCause().toString());
                return beans.getType(name);
            }
        }
        // The bean factory knows the targets of only those proxies that its post-processors have created.
        return AopUtils.isAopProxy(singleton)
                ? targetClassOf(singleton)
                : AutoProxyUtils.determineTargetClass(beans, name);
    }

    private static Class<?> targetClassOf(Object bean) {
        return bean instanceof DecoratingProxy proxy
                ? proxy.getDecoratedClass()
                : AopProxyUtils.ultimateTargetClass(bean);
    }

    private static Map<Method, RscListener> listenersOf(Class<?> type) {
        return type == null ? Map.of() : LISTENERS.get(ClassUtils.getUserClass(type));
    }

    private static Map<Method, RscListener> scanMethods(Class<?> type) {
        if (!AnnotationUtils.isCandidateClass(type, RscListener.class)) {
            return Map.of();
        }
        MethodIntrospector.MetadataLookup<RscListener> lookup =
                method -> AnnotatedElementUtils.findMergedAnnotation(method, RscListener.class);
        try {
            return MethodIntrospector.selectMethods(type, lookup);
        } catch (IllegalStateException unresolvable) {
            // A library's bean can refer to optional classes that are missing.
            LOGGER.debug("failed to look for listeners class={}", type.getName(), unresolvable);
            return Map.of();
        }
    }

    /** {@code known} has the names of the beans whose listeners were found. */
    private record RefuseLateListeners(ConfigurableListableBeanFactory beans, Set<String> known)
            implements BeanPostProcessor {
        @Override
        public Object postProcessAfterInitialization(Object bean, String name) {
            var publicName = ScopedProxyUtils.isScopedTarget(name) ? ScopedProxyUtils.getOriginalBeanName(name) : name;
            var isUnknown = beans.containsBeanDefinition(name) && !known.contains(publicName);
            if (isUnknown && !listenersOf(targetClassOf(bean)).isEmpty()) {
                throw new ConfigException("the listeners of the bean " + publicName + " would never start, because it "
                        + "was created after the startup; make it a singleton without @Lazy");
            }
            return bean;
        }
    }
}
