package dev.rsc;

import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;

/** Redis settings for Cluster, Sentinel, a password file or custom TLS. Each method returns a changed copy. */
public final class RedisSettings {
    final Map<String, Object> options;

    private RedisSettings(Map<String, Object> options) {
        this.options = new TreeMap<>(options);
    }

    /** Names a single server. Use {@code rediss://} for TLS. */
    public static RedisSettings standalone(String url) {
        return new RedisSettings(Map.of("urls", List.of(url)));
    }

    /** Names some nodes of a cluster. */
    public static RedisSettings cluster(List<String> urls) {
        return new RedisSettings(Map.of("urls", List.copyOf(urls), "mode", "cluster"));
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

    /** Sets the number of the database, which overrides the URL. */
    public RedisSettings withDatabase(int database) {
        return with("database", database);
    }

    /** Sets a PEM file of trusted CAs. Default: those that the JVM trusts. */
    public RedisSettings withCaFile(Path file) {
        return with("caFile", file.toString());
    }

    /** Sets the PEM files for mutual TLS. They are read again for every new connection. */
    public RedisSettings withClientCertificate(Path certificateFile, Path keyFile) {
        return with("certificateFile", certificateFile.toString()).with("keyFile", keyFile.toString());
    }

    /** Sets the name to verify in certificates. Default: each server's host. */
    public RedisSettings withServerName(String name) {
        return with("serverName", name);
    }

    /** Accepts any server certificate, which lets an attacker pose as the server. */
    public RedisSettings withInsecureTls() {
        return with("tlsInsecure", true);
    }

    /** Maps each {@code host:port} that a cluster or sentinel announces to a reachable one. */
    public RedisSettings withNodeMappings(Map<String, String> mappings) {
        return with("nodeMappings", Map.copyOf(mappings));
    }

    /** Sets the time limit for each step of connecting. Default: 1 s. */
    public RedisSettings withConnectTimeout(Duration timeout) {
        return with("connectTimeout", Settings.encodeDuration("redis.connectTimeout", timeout));
    }

    private RedisSettings with(String name, Object value) {
        var changed = new TreeMap<>(options);
        changed.put(name, Objects.requireNonNull(value, name));
        return new RedisSettings(changed);
    }
}
