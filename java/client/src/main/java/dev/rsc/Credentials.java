package dev.rsc;

import java.nio.file.Path;
import java.util.Map;
import java.util.TreeMap;

/** Credentials for the coordinator. */
public final class Credentials {
    final Map<String, Object> options;

    private Credentials(Map<String, Object> options) {
        this.options = options;
    }

    /** Logs in, and renews the token as needed. */
    public static Credentials login(String username, String password) {
        return new Credentials(Map.of("login", user(username, password)));
    }

    /** Sends the username and password with every request. */
    public static Credentials basic(String username, String password) {
        return new Credentials(Map.of("basic", user(username, password)));
    }

    public static Credentials token(String token) {
        return new Credentials(Map.of("token", token));
    }

    /** Reads a token from a file, and does so again as needed. */
    public static Credentials tokenFile(Path file) {
        return new Credentials(Map.of("tokenFile", file.toString()));
    }

    private static Map<String, String> user(String username, String password) {
        return new TreeMap<>(Map.of("username", username, "password", password));
    }
}
