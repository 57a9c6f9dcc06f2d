package dev.rsc.spring;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.net.ServerSocket;
import java.util.ArrayList;
import java.util.List;

/** A throwaway PostgreSQL server on a free loopback port. It ends with this process at the latest. */
final class Postgres implements AutoCloseable {
    private static final String SCRIPT =
            """
            set -e
            PATH=$PATH:$(ls -d /usr/lib/postgresql/*/bin 2>/dev/null | tail -n 1)
            cd "$(mktemp -d /tmp/postgres-XXXXXX)"
            trap 'pg_ctl stop -D data -m immediate >&2; rm -rf "$PWD"' EXIT
            pg_ctl init -D data -o '-U postgres -A trust --no-locale --no-sync' >&2
            pg_ctl start -D data -l log -o "-h 127.0.0.1 -p $1 -k $PWD -c fsync=off" >&2
            echo ready
            read -r line || true
            """;

    final String url;
    private final Process process;

    Postgres() throws IOException {
        int port;
        try (var socket = new ServerSocket(0)) {
            port = socket.getLocalPort();
        }
        var command = new ArrayList<>(List.of("sh", "-c", SCRIPT, "sh", Integer.toString(port)));
        // PostgreSQL refuses to run as root.
        if (System.getProperty("user.name").equals("root")) {
            command.addAll(0, List.of("setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"));
        }
        process = new ProcessBuilder(command).start();
        if (process.inputReader().readLine() == null) {
            throw new IOException(new String(process.getErrorStream().readAllBytes(), UTF_8));
        }
        url = "jdbc:postgresql://127.0.0.1:" + port + "/postgres?user=postgres";
    }

    @Override
    public void close() throws IOException {
        process.getOutputStream().close();
        process.onExit().join();
    }
}
