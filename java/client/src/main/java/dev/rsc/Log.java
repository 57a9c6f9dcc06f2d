package dev.rsc;

import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.databind.JsonNode;
import java.io.BufferedReader;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.Collectors;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.slf4j.MDC;
import org.slf4j.event.Level;

/** Passes the child's log to SLF4J. The Rust client decides what to log, and at which level. */
final class Log {
    static final Logger LOGGER = LoggerFactory.getLogger("dev.rsc");

    /** Nearly every failure gets a line at once. The limit is for those that the child has dropped or ignored. */
    private static final int MAX_WAITING_FAILURES = 1_024;

    private static final Set<String> OMITTED_FIELDS = Set.of("timestamp", "level", "target", "message");

    /** The messages of one call, which belong to one group, and its thread's MDC, which may be {@code null}. */
    private record Failure(String group, Set<String> messages, Throwable error, Map<String, String> context) {}

    /** The exceptions of handlers that wait for the child's lines about them, oldest first. */
    private final List<Failure> failures = new ArrayList<>();

    /** Keeps a handler's exception, so that the line about it has the stack trace and the MDC, such as a trace ID. */
    synchronized void rememberFailure(String stream, String group, List<Delivery> deliveries, Throwable error) {
        if (failures.size() == MAX_WAITING_FAILURES) {
            failures.remove(0);
        }
        var messages = deliveries.stream().map(message -> stream + ":" + message.shard() + "/" + message.entryId());
        failures.add(new Failure(group, messages.collect(Collectors.toSet()), error, MDC.getCopyOfContextMap()));
    }

    private synchronized Failure takeFailure(JsonNode line) {
        var message = line.path("shard").asText() + "/" + line.path("id").asText();
        for (int index = failures.size() - 1; index >= 0; index--) {
            var failure = failures.get(index);
            if (failure.group().equals(line.path("group").asText()) && failure.messages().contains(message)) {
                return failures.remove(index);
            }
        }
        return null;
    }

    /** Logs the lines of the child's standard error until it ends. */
    void forward(BufferedReader lines) throws IOException {
        for (var text = lines.readLine(); text != null; text = lines.readLine()) {
            try {
                write(Wire.JSON.readTree(text));
            } catch (JsonProcessingException notJson) {
                LOGGER.error("the rsc child process reported an error: {}", text);
            } catch (RuntimeException error) {
                // An appender or an exception of the application has failed, which must not end the child.
                System.err.println("rsc: failed to log a line: " + error.getClass().getName() + ": " + text);
            }
        }
    }

    private void write(JsonNode line) {
        var level = switch (line.path("level").asText()) {
            case "ERROR" -> Level.ERROR;
            case "WARN" -> Level.WARN;
            case "INFO" -> Level.INFO;
            default -> Level.DEBUG;
        };
        var failure = line.has("id") && line.has("error") ? takeFailure(line) : null;
        if (!LOGGER.isEnabledForLevel(level)) {
            return;
        }
        var text = new StringBuilder(line.path("message").asText());
        for (var field : line.properties()) {
            if (!OMITTED_FIELDS.contains(field.getKey())) {
                // As JSON, a value such as a message's key cannot forge a line.
                text.append(' ').append(field.getKey()).append('=').append(field.getValue());
            }
        }
        // A repeated failure is a warning, and needs no second stack trace.
        var cause = failure != null && level == Level.ERROR ? failure.error() : null;
        try {
            if (failure != null && failure.context() != null) {
                MDC.setContextMap(failure.context());
            }
            LOGGER.atLevel(level).setCause(cause).log("{}", text.toString());
        } finally {
            MDC.clear();
        }
    }
}
