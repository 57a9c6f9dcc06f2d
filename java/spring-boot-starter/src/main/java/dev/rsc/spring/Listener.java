package dev.rsc.spring;

import dev.rsc.Codec;
import dev.rsc.ConfigException;
import dev.rsc.Message;
import java.lang.annotation.Annotation;
import java.lang.reflect.AnnotatedParameterizedType;
import java.lang.reflect.AnnotatedType;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Type;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.stream.Stream;
import org.springframework.aop.support.AopUtils;
import org.springframework.boot.context.properties.bind.BindContext;
import org.springframework.boot.context.properties.bind.BindException;
import org.springframework.boot.context.properties.bind.BindHandler;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.context.properties.bind.PropertySourcesPlaceholdersResolver;
import org.springframework.boot.context.properties.source.ConfigurationPropertyName;
import org.springframework.boot.context.properties.source.ConfigurationPropertySource;
import org.springframework.boot.context.properties.source.ConfigurationPropertySources;
import org.springframework.boot.context.properties.source.MapConfigurationPropertySource;
import org.springframework.context.ApplicationContext;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.core.BridgeMethodResolver;
import org.springframework.core.GenericTypeResolver;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.core.ResolvableType;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.annotation.AnnotatedMethod;
import org.springframework.core.annotation.AnnotationUtils;
import org.springframework.core.env.ConfigurableEnvironment;
import org.springframework.core.env.Environment;
import org.springframework.scheduling.annotation.Async;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;
import org.springframework.validation.annotation.Validated;

/** A method with {@link RscListener}, which has passed the checks that need no server. */
final class Listener {
    final String stream;
    final String group;
    final ConsumerProperties options;
    final Type payloadType;
    final boolean takesList;
    final Codec codec;
    /** The proxy, so that a transaction ends before the message is acknowledged. */
    final Object bean;
    /** The class behind the proxy. */
    final Class<?> type;
    /** The method of {@link #type}. */
    final Method declared;
    /** The method of the proxy, which can be that of an interface. */
    final Method method;

    private final boolean takesMessages;

    Listener(
            Object bean,
            Class<?> type,
            Method declared,
            RscListener annotation,
            ConfigurableApplicationContext context,
            Codec applicationCodec) {
        check(bean, type, declared);
        this.bean = bean;
        this.type = type;
        this.declared = declared;
        method = invocableMethodOf(bean, type, declared);
        ReflectionUtils.makeAccessible(method);
        var environment = context.getEnvironment();
        stream = environment.resolveRequiredPlaceholders(annotation.stream());
        group = environment.resolveRequiredPlaceholders(annotation.group());
        try {
            options = optionsOf(annotation, environment);
        } catch (BindException error) {
            var cause = NestedExceptionUtils.getMostSpecificCause(error).getMessage();
            throw refusal(declared, "has an invalid value for " + error.getName() + " or its attribute: " + cause);
        }

        var parameter =
                ResolvableType.forType(GenericTypeResolver.resolveType(declared.getGenericParameterTypes()[0], type));
        takesList = parameter.toClass() == List.class;
        var element = takesList ? parameter.getGeneric() : parameter;
        if (element.toClass().getName().equals("org.springframework.messaging.Message")) {
            throw refusal(declared, "takes Spring's Message; import dev.rsc.Message instead");
        }
        takesMessages = element.toClass() == Message.class;
        var payload = takesMessages ? element.getGeneric() : element;
        payloadType = payload.resolve() == null ? Object.class : payload.getType();
        if (applicationCodec instanceof Jackson3Codec jackson3) {
            jackson3.check(payloadType);
        }
        codec = validationGroupsOf(declared)
                .map(groups -> validating(applicationCodec, groups, context))
                .orElse(applicationCodec);
    }

    static ConfigException refusal(Method method, String problem) {
        var name = method.getDeclaringClass().getName() + "." + method.getName();
        return new ConfigException("the listener " + name + " " + problem);
    }

    private static void check(Object bean, Class<?> type, Method method) {
        var isAsync = AnnotatedElementUtils.hasAnnotation(method, Async.class)
                || AnnotatedElementUtils.hasAnnotation(type, Async.class);
        if (isAsync || method.getReturnType() != void.class) {
            throw refusal(method, "must return void and must not be @Async, because its key would run twice at once "
                    + "if the work went on in a future; wait for the work in the method");
        }
        if (method.getParameterCount() != 1) {
            throw refusal(method, "must take one parameter: the payload, a dev.rsc.Message, or a List of either");
        }
        if (AopUtils.isAopProxy(bean) && Modifier.isFinal(method.getModifiers())) {
            throw refusal(method, "must not be final, because Spring's proxy could not intercept it");
        }
    }

    /** A JDK proxy has only the methods of its interfaces, whose parameter types differ if they are generic. */
    private static Method invocableMethodOf(Object bean, Class<?> type, Method declared) {
        if (AopUtils.isJdkDynamicProxy(bean)) {
            var implementation = BridgeMethodResolver.findBridgedMethod(declared);
            for (var proxied : bean.getClass().getInterfaces()) {
                for (var candidate : proxied.getMethods()) {
                    if (AopUtils.getMostSpecificMethod(candidate, type).equals(implementation)) {
                        return candidate;
                    }
                }
            }
        }
        return AopUtils.selectInvocableMethod(declared, bean.getClass());
    }

    /** Returns nothing unless the parameter, or one of its type arguments, has {@code Valid} or {@code Validated}. */
    private static Optional<Class<?>[]> validationGroupsOf(Method method) {
        // These include the annotations in the bean's interfaces.
        var ofParameter = new AnnotatedMethod(method).getMethodParameters()[0].getParameterAnnotations();
        return Stream.concat(Stream.of(ofParameter), annotationsIn(method.getAnnotatedParameterTypes()[0]))
                .flatMap(annotation -> validationGroupsOf(annotation).stream())
                .findFirst();
    }

    private static Optional<Class<?>[]> validationGroupsOf(Annotation annotation) {
        // Jakarta Validation is optional, so its class may be missing.
        if (annotation.annotationType().getName().equals("jakarta.validation.Valid")) {
            return Optional.of(new Class<?>[0]);
        }
        return Optional.ofNullable(AnnotationUtils.getAnnotation(annotation, Validated.class)).map(Validated::value);
    }

    private static Stream<Annotation> annotationsIn(AnnotatedType type) {
        var arguments = type instanceof AnnotatedParameterizedType generic
                ? Stream.of(generic.getAnnotatedActualTypeArguments())
                : Stream.<AnnotatedType>empty();
        return Stream.concat(Stream.of(type.getAnnotations()), arguments.flatMap(Listener::annotationsIn));
    }

    private Codec validating(Codec plain, Class<?>[] groups, ApplicationContext context) {
        var hasValidation = ClassUtils.isPresent("jakarta.validation.Validator", null);
        return (hasValidation ? ValidatingCodec.find(context, plain, groups) : Optional.<Codec>empty())
                .orElseThrow(() -> refusal(declared, "has a payload to validate, but the application has no "
                        + "validator; add the dependency spring-boot-starter-validation"));
    }

    /** Binds the annotation's attributes as if they were properties with the highest precedence. */
    private static ConsumerProperties optionsOf(RscListener annotation, ConfigurableEnvironment environment) {
        var attributes = new MapConfigurationPropertySource();
        AnnotationUtils.getAnnotationAttributes(annotation).forEach((name, value) -> {
            var text = environment.resolveRequiredPlaceholders(value.toString());
            if (!text.isEmpty()) {
                attributes.put(ConsumerProperties.PREFIX + "." + name, text);
            }
        });
        var sources = new ArrayList<ConfigurationPropertySource>(List.of(attributes));
        ConfigurationPropertySources.get(environment).forEach(sources::add);
        var binder = new Binder(sources, new PropertySourcesPlaceholdersResolver(environment));
        var target = Bindable.of(ConsumerProperties.class);
        var handler = new RscDurations(new RequireUnits(environment), environment);
        return binder.bindOrCreate(ConsumerProperties.PREFIX, target, handler);
    }

    /** Spring takes a bare number for milliseconds, so {@code retry-for=3600} would give up after 3.6 s. */
    private record RequireUnits(Environment environment) implements BindHandler {
        @Override
        public Object onSuccess(ConfigurationPropertyName name, Bindable<?> target, BindContext context, Object value) {
            if (value instanceof Duration duration && !duration.isZero()) {
                var text = environment.resolvePlaceholders(context.getConfigurationProperty().getValue().toString());
                if (text.strip().matches("[+-]?[0-9]+")) {
                    throw new IllegalArgumentException("a duration needs a unit, as in 30s");
                }
            }
            return value;
        }
    }

    void invoke(List<Message<Object>> messages) throws Exception {
        var arguments = new ArrayList<>();
        for (var message : messages) {
            arguments.add(takesMessages ? message : message.payload());
        }
        try {
            method.invoke(bean, takesList ? arguments : arguments.getFirst());
        } catch (InvocationTargetException wrapper) {
            ReflectionUtils.rethrowException(wrapper.getTargetException());
        }
    }

    @Override
    public String toString() {
        return stream + "/" + group;
    }
}
