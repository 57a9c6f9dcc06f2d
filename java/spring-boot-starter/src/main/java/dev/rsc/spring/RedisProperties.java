package dev.rsc.spring;

import dev.rsc.ConfigException;
import dev.rsc.RedisSettings;
import java.nio.file.Path;
import java.util.List;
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
 * @param caFile A PEM file of the CAs that are trusted for rediss. Default: those that the JVM trusts.
 * @param certificateFile A PEM file with the client certificate.
 * @param keyFile A PEM file with that certificate's private key.
 * @param tlsInsecure Whether to accept any server certificate, which lets an attacker pose as the server.
 */
@ConfigurationProperties("rsc.redis")
record RedisProperties(
        @DefaultValue List<String> url,
        @DefaultValue("") String mode,
        @DefaultValue("") String sentinelMaster,
        @DefaultValue("") String username,
        @DefaultValue("") String password,
        @DefaultValue("") String passwordFile,
        @DefaultValue("") String caFile,
        @DefaultValue("") String certificateFile,
        @DefaultValue("") String keyFile,
        boolean tlsInsecure) {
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

    RedisSettings withTls(RedisSettings plain) {
        var settings = caFile.isEmpty() ? plain : plain.withCaFile(Path.of(caFile));
        if (certificateFile.isEmpty() != keyFile.isEmpty()) {
            throw new ConfigException("rsc.redis.certificate-file and rsc.redis.key-file require each other");
        }
        if (!keyFile.isEmpty()) {
            settings = settings.withClientCertificate(Path.of(certificateFile), Path.of(keyFile));
        }
        return tlsInsecure ? settings.withInsecureTls() : settings;
    }

    /** Returns the value of each TLS setting, which is empty if it is not set. */
    List<String> tls() {
        return List.of(caFile, certificateFile, keyFile, tlsInsecure ? "true" : "");
    }

    boolean hasSecret() {
        return !password.isEmpty() || !passwordFile.isEmpty();
    }

    @Override
    public String toString() {
        return "RedisProperties";
    }
}
