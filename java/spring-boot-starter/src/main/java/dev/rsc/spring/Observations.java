package dev.rsc.spring;

import dev.rsc.BatchHandler;
import dev.rsc.Message;
import dev.rsc.OutgoingMessage;
import dev.rsc.TraceContext;
import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationRegistry;
import io.micrometer.observation.transport.Kind;
import io.micrometer.observation.transport.ReceiverContext;
import io.micrometer.observation.transport.SenderContext;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicReference;
import org.slf4j.MDC;

/** The timers and spans of calls and publishes, with OpenTelemetry's names for messaging. */
final class Observations {
    private static final String TRACEPARENT = "traceparent";
    private static final String TRACESTATE = "tracestate";

    /** A running publish, and the trace context that its messages carry. */
    record Publish(Observation observation, Map<String, String> headers) {
        OutgoingMessage traced(OutgoingMessage message) {
            var parent = headers.get(TRACEPARENT);
            return parent == null
                    ? message
                    : message.withTraceContext(new TraceContext(parent, headers.get(TRACESTATE)));
        }

        void end(Throwable error) {
            if (error != null) {
                observation.error(error);
            }
            observation.stop();
        }
    }

    private Observations() {}

    static Publish startPublish(String stream, ObservationRegistry registry) {
        var context = new SenderContext<Map<String, String>>(Map::put, Kind.PRODUCER);
        context.setCarrier(new HashMap<>());
        var observation =
                describe(Observation.createNotStarted("rsc.publish", () -> context, registry), "send", stream);
        return new Publish(observation.start(), context.getCarrier());
    }

    /** A span has only one parent, so a list starts a trace of its own. */
    static BatchHandler<Object> observed(Listener listener, ObservationRegistry registry) {
        if (registry.isNoop()) {
            return listener::invoke;
        }
        return messages -> {
            var context = new ReceiverContext<Optional<TraceContext>>(Observations::header, Kind.CONSUMER);
            context.setCarrier(listener.takesList ? Optional.empty() : messages.getFirst().traceContext());
            var observation = Observation.createNotStarted("rsc.listener", () -> context, registry);
            describe(observation, "process", listener.stream)
                    .lowCardinalityKeyValue("messaging.consumer.group.name", listener.group);
            invoke(listener, messages, observation);
        };
    }

    /** The client logs a failure with the MDC that the call leaves behind, but the span's end clears its trace ID. */
    private static void invoke(Listener listener, List<Message<Object>> messages, Observation observation)
            throws Exception {
        var contextInSpan = new AtomicReference<Map<String, String>>();
        try {
            observation.observeChecked(() -> {
                try {
                    listener.invoke(messages);
                } catch (Exception | Error error) {
                    contextInSpan.set(MDC.getCopyOfContextMap());
                    throw error;
                }
            });
        } finally {
            if (contextInSpan.get() != null) {
                MDC.setContextMap(contextInSpan.get());
            }
        }
    }

    private static Observation describe(Observation observation, String operation, String stream) {
        return observation
                .contextualName(operation + " " + stream)
                .lowCardinalityKeyValue("messaging.system", "redis")
                .lowCardinalityKeyValue("messaging.operation.type", operation)
                .lowCardinalityKeyValue("messaging.destination.name", String.valueOf(stream));
    }

    private static String header(Optional<TraceContext> trace, String name) {
        return switch (name) {
            case TRACEPARENT -> trace.map(TraceContext::traceparent).orElse(null);
            case TRACESTATE -> trace.map(TraceContext::tracestate).orElse(null);
            default -> null;
        };
    }
}
