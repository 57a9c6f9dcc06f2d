package dev.rsc;

import java.nio.file.Path;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;

/** Redis settings for Cluster, Sentinel, a password file or custom TLS. Each method returns a changed copy. */
public final class RedisSettings {
    final Map<String, Object> options;

    private RedisSettings(Map<String, Object> options) {
        this.options = options;
    }

    /** Names a single server. Use {@code rediss://} for TLS. */
    public static RedisSettings standalone(String url) {
        return new RedisSettings(Map.of("redis.urls", url));
    }

    /** Names some nodes of a cluster. */
    public static RedisSettings cluster(List<String> urls) {
        return new RedisSettings(Map.of("redis.urls", List.copyOf(urls), "redis.mode", "cluster"));
    }

    /** Names all sentinels, and the master that they monitor. */
    public static RedisSettings sentinel(List<String> urls, String master) {
        return cluster(urls).with("mode", "sentinel").with("sentinelMaster", master);
    }

    public RedisSettings withUsername(String username) {
        return with("username", username);
    }

    public RedisSettings withPassword(String password) {
        return with("password", password);
    }

    /** Sets a file with the password, which is read again for every new connection. */
    public RedisSettings withPasswordFile(Path file) {
        return with("passwordFile", file.toString());
    }

    /** Sets a PEM file of trusted CAs. Default: those that the JVM trusts. */
    public RedisSettings withCaFile(Path file) {
        return with("caFile", file.toString());
    }

    /** Sets the PEM files for mutual TLS. They are read again for every new connection. */
    public RedisSettings withClientCertificate(Path certificateFile, Path keyFile) {
        return with("certificateFile", certificateFile.toString()).with("keyFile", keyFile.toString());
    }

    /** Accepts any server certificate, which lets an attacker pose as the server. */
    public RedisSettings withInsecureTls() {
        return with("tlsInsecure", true);
    }

    private RedisSettings with(String name, Object value) {
        var changed = new HashMap<>(options);
        changed.put("redis." + name, Objects.requireNonNull(value, name));
        return new RedisSettings(changed);
    }
}
