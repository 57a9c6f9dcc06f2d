package billing;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;

import dev.rsc.spring.RscTestServers;
import java.io.IOException;
import java.util.Properties;
import org.springframework.test.context.DynamicPropertyRegistrar;
import org.springframework.test.context.DynamicPropertyRegistry;

/** Gives the application a throwaway PostgreSQL. It needs {@code rsc} on {@code PATH}. */
class TestDatabase implements DynamicPropertyRegistrar, AutoCloseable {
    /** The server runs until the input of this command ends, which follows even if the JVM is killed. */
    private static final String PRINT_SETTINGS_AND_WAIT =
            "env | grep -E '^(PG|DATABASE_URL)'; exec >&- 2>&-; read -r line";

    private final Process server;
    private final Properties settings = new Properties();

    TestDatabase() throws IOException {
        server = new ProcessBuilder("../dev/with-postgres.sh", "sh", "-c", PRINT_SETTINGS_AND_WAIT).start();
        settings.load(server.getInputStream());
        if (settings.isEmpty()) {
            throw new IOException(new String(server.getErrorStream().readAllBytes(), UTF_8));
        }
    }

    @Override
    public void accept(DynamicPropertyRegistry registry) {
        settings.stringPropertyNames().forEach(name -> registry.add(name, () -> settings.get(name)));
        // This overrides a URL in the environment, which could name a real database.
        registry.add("spring.datasource.url", () -> "jdbc:postgresql://${PGHOST}:${PGPORT}/${PGDATABASE}");
    }

    /** Publishes the stream's rows of the outbox to the test's servers. */
    void relayOnce(RscTestServers servers, String stream) throws IOException, InterruptedException {
        // The relay keeps no published rows, or it would send them to a later test's new Redis too.
        var command = new ProcessBuilder("rsc", "relay", stream, "--once", "--resend-window=0s");
        command.redirectErrorStream(true);
        var environment = command.environment();
        environment.keySet().removeIf(name -> name.startsWith("RSC_"));
        environment.put("RSC_DATABASE_URL", settings.getProperty("DATABASE_URL"));
        environment.put("RSC_COORDINATOR", servers.deployment().coordinatorUrl());
        environment.put("RSC_REDIS_URL", servers.deployment().redisUrl());

        var relay = command.start();
        var output = new String(relay.getInputStream().readAllBytes(), UTF_8);
        assertThat(relay.waitFor()).as(output).isZero();
    }

    @Override
    public void close() throws IOException {
        server.getOutputStream().close();
    }
}
