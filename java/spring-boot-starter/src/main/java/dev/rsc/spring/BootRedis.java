package dev.rsc.spring;

import static java.nio.charset.StandardCharsets.UTF_8;

import dev.rsc.ConfigException;
import dev.rsc.RedisSettings;
import java.net.URI;
import java.net.URLEncoder;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import org.springframework.boot.context.properties.bind.DefaultValue;
import org.springframework.util.StringUtils;

/** The properties {@code spring.data.redis.*}, which Boot 3 and Boot 4 bind to different classes. */
record BootRedis(
        String url,
        String host,
        Integer port,
        int database,
        @DefaultValue("") String username,
        @DefaultValue("") String password,
        @DefaultValue Ssl ssl,
        Sentinel sentinel,
        Nodes cluster,
        Nodes masterreplica) {
    private static final int DEFAULT_PORT = 6379;

    record Ssl(boolean enabled, String bundle) {}

    record Sentinel(
            @DefaultValue("") String master,
            @DefaultValue List<String> nodes,
            @DefaultValue("") String username,
            @DefaultValue("") String password) {}

    record Nodes(@DefaultValue List<String> nodes) {}

    /** Returns nothing unless an address is configured. */
    Optional<RedisSettings> toSettings() {
        var hasServer = url != null || host != null || port != null;
        if (!hasServer && sentinel == null && cluster == null && masterreplica == null) {
            return Optional.empty();
        }
        if (StringUtils.hasText(ssl.bundle())) {
            throw new ConfigException("spring.data.redis.ssl.bundle cannot be passed to rsc; set rsc.redis.url with "
                    + "rediss://, its credentials, and PEM files such as rsc.redis.ca-file");
        }
        if (masterreplica != null) {
            throw new ConfigException("spring.data.redis.masterreplica names no master; set rsc.redis.url");
        }
        var settings = addresses();
        // As in Boot, a URL has its own credentials.
        var login = url == null ? List.of(username, password) : loginOfUrl();
        settings = login.get(0).isEmpty() ? settings : settings.withUsername(login.get(0));
        return Optional.of(login.get(1).isEmpty() ? settings : settings.withPassword(login.get(1)));
    }

    private RedisSettings addresses() {
        if (sentinel != null) {
            var login = sentinel.password().isEmpty()
                    ? ""
                    : encode(sentinel.username()) + ":" + encode(sentinel.password()) + "@";
            var urls = sentinel.nodes().stream().map(node -> scheme() + login + node + "/" + database);
            return RedisSettings.sentinel(urls.toList(), sentinel.master());
        }
        if (cluster != null) {
            return RedisSettings.cluster(cluster.nodes().stream().map(node -> scheme() + node).toList());
        }
        if (url != null) {
            return RedisSettings.standalone(address(parseUrl().getHost(), parseUrl().getPort()) + parseUrl().getPath());
        }
        var address = address(Objects.requireNonNullElse(host, "localhost"), Objects.requireNonNullElse(port, -1));
        return RedisSettings.standalone(address + "/" + database);
    }

    private String address(String name, int number) {
        var isBareIpv6 = name.contains(":") && !name.startsWith("[");
        return scheme() + (isBareIpv6 ? "[" + name + "]" : name) + ":" + (number < 0 ? DEFAULT_PORT : number);
    }

    private String scheme() {
        return ssl.enabled() || (url != null && url.startsWith("rediss:")) ? "rediss://" : "redis://";
    }

    /** Boot takes user information without a colon for the password. */
    private List<String> loginOfUrl() {
        var information = Objects.requireNonNullElse(parseUrl().getUserInfo(), "");
        return information.contains(":") ? List.of(information.split(":", 2)) : List.of("", information);
    }

    private URI parseUrl() {
        try {
            var parsed = URI.create(url);
            if (parsed.getHost() != null && Set.of("redis", "rediss").contains(String.valueOf(parsed.getScheme()))) {
                return parsed;
            }
        } catch (IllegalArgumentException error) {
            // Its text would quote the password.
        }
        throw new ConfigException("spring.data.redis.url is not a Redis URL");
    }

    private static String encode(String text) {
        return URLEncoder.encode(text, UTF_8).replace("+", "%20");
    }

    @Override
    public String toString() {
        return "BootRedis";
    }
}
