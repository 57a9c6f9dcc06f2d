package dev.rsc.spring;

import dev.rsc.ConfigException;
import dev.rsc.RedisSettings;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;

/**
 * The Redis servers and their credentials. It is no bean, because {@link ConfiguredServers} chooses its source.
 *
 * @param url One server, some cluster nodes or all sentinels. Default: the server in spring.data.redis.
 * @param mode One of standalone, cluster and sentinel.
 * @param sentinelMaster The name of the master that the sentinels monitor.
 * @param username The user of the servers. Those of sentinels are in their URLs.
 * @param password That user's password.
 * @param passwordFile A file with the password, which is read again for every new connection.
 * @param database The number of the database, which overrides the URL.
 * @param caFile A PEM file of the CAs that are trusted for rediss. Default: those that the JVM trusts.
 * @param certificateFile A PEM file with the client certificate.
 * @param keyFile A PEM file with that certificate's private key.
 * @param serverName The name to verify in certificates. Default: each server's host.
 * @param tlsInsecure Whether to accept any server certificate, which lets an attacker pose as the server.
 * @param nodeMappings For each address that a cluster or sentinel announces, a reachable one, as HOST:PORT=HOST:PORT.
 * @param connectTimeout The time limit for each step of connecting. Default: 1s.
 */
@ConfigurationProperties("rsc.redis")
record RedisProperties(
        @DefaultValue List<String> url,
        @DefaultValue("") String mode,
        @DefaultValue("") String sentinelMaster,
        @DefaultValue("") String username,
        @DefaultValue("") String password,
        @DefaultValue("") String passwordFile,
        Integer database,
        @DefaultValue("") String caFile,
        @DefaultValue("") String certificateFile,
        @DefaultValue("") String keyFile,
        @DefaultValue("") String serverName,
        boolean tlsInsecure,
        @DefaultValue List<String> nodeMappings,
        Duration connectTimeout) {
    RedisSettings toSettings() {
        // A password in a URL can contain commas, at which Spring has split it.
        var urls = String.join(",", url);
        if (!mode.equals("sentinel") && !sentinelMaster.isEmpty()) {
            throw new ConfigException("rsc.redis.sentinel-master requires rsc.redis.mode=sentinel");
        }
        var settings = switch (mode) {
            case "", "standalone" -> RedisSettings.standalone(urls);
            case "cluster" -> RedisSettings.cluster(List.of(urls));
            case "sentinel" -> RedisSettings.sentinel(List.of(urls), sentinelMaster);
            default -> throw new ConfigException("rsc.redis.mode must be standalone, cluster or sentinel");
        };
        settings = username.isEmpty() ? settings : settings.withUsername(username);
        settings = password.isEmpty() ? settings : settings.withPassword(password);
        settings = passwordFile.isEmpty() ? settings : settings.withPasswordFile(Path.of(passwordFile));
        return withTls(settings);
    }

    /** Adds the settings that protect nothing, and so can apply to an address from any source. */
    RedisSettings withTuning(RedisSettings untuned) {
        var settings = database == null ? untuned : untuned.withDatabase(database);
        settings = nodeMappings.isEmpty() ? settings : settings.withNodeMappings(parseNodeMappings());
        return connectTimeout == null ? settings : settings.withConnectTimeout(connectTimeout);
    }

    /** The property is no map, because Spring would drop the colon from a key. */
    private Map<String, String> parseNodeMappings() {
        var mappings = new HashMap<String, String>();
        for (var mapping : nodeMappings) {
            var addresses = mapping.split("=", 2);
            if (addresses.length < 2) {
                throw new ConfigException("rsc.redis.node-mappings: expected HOST:PORT=HOST:PORT, not " + mapping);
            }
            mappings.put(addresses[0], addresses[1]);
        }
        return mappings;
    }

    RedisSettings withTls(RedisSettings plain) {
        var settings = caFile.isEmpty() ? plain : plain.withCaFile(Path.of(caFile));
        if (certificateFile.isEmpty() != keyFile.isEmpty()) {
            throw new ConfigException("rsc.redis.certificate-file and rsc.redis.key-file require each other");
        }
        if (!keyFile.isEmpty()) {
            settings = settings.withClientCertificate(Path.of(certificateFile), Path.of(keyFile));
        }
        settings = serverName.isEmpty() ? settings : settings.withServerName(serverName);
        return tlsInsecure ? settings.withInsecureTls() : settings;
    }

    /** Returns the value of each TLS setting, which is empty if it is not set. */
    List<String> tls() {
        return List.of(caFile, certificateFile, keyFile, serverName, tlsInsecure ? "true" : "");
    }

    boolean hasTuning() {
        return database != null || !nodeMappings.isEmpty() || connectTimeout != null;
    }

    boolean hasSecret() {
        return !password.isEmpty() || !passwordFile.isEmpty();
    }

    @Override
    public String toString() {
        return "RedisProperties";
    }
}
