package dev.rsc;

import java.nio.file.Path;
import java.util.Map;

/** Credentials for the coordinator. */
public final class Credentials {
    final Map<String, String> options;

    private Credentials(Map<String, String> options) {
        this.options = options;
    }

    /** Logs in, and renews the token as needed. */
    public static Credentials login(String username, String password) {
        return new Credentials(Map.of("credentials.username", username, "credentials.password", password));
    }

    public static Credentials token(String token) {
        return new Credentials(Map.of("credentials.token", token));
    }

    /** Reads a token from a file, and does so again as needed. */
    public static Credentials tokenFile(Path file) {
        return new Credentials(Map.of("credentials.tokenFile", file.toString()));
    }
}
