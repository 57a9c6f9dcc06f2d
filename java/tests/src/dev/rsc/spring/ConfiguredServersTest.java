package dev.rsc.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import dev.rsc.ConfigException;
import dev.rsc.RscGroup;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import org.junit.jupiter.api.Test;
import org.springframework.core.env.MapPropertySource;
import org.springframework.core.env.StandardEnvironment;
import org.springframework.core.env.SystemEnvironmentPropertySource;
import org.springframework.test.util.ReflectionTestUtils;

class ConfiguredServersTest {
    /** Returns a client's options. A setting that begins with a capital letter is an environment variable. */
    private static String optionsFor(String... settings) {
        var variables = new HashMap<String, Object>();
        var properties = new HashMap<String, Object>();
        for (var setting : settings) {
            var parts = setting.split("=", 2);
            (Character.isUpperCase(setting.charAt(0)) ? variables : properties).put(parts[0], parts[1]);
        }
        var environment = new StandardEnvironment();
        var name = StandardEnvironment.SYSTEM_ENVIRONMENT_PROPERTY_SOURCE_NAME;
        environment.getPropertySources().replace(name, new SystemEnvironmentPropertySource(name, variables));
        environment.getPropertySources().addLast(new MapPropertySource("application.properties", properties));
        environment.getPropertySources().addLast(new MapPropertySource("usual", Map.of("rsc.coordinator", "usual")));
        var builder = RscGroup.builder("orders", "g");
        new ConfiguredServers(environment).connect(builder);
        var options = new TreeMap<>((Map<?, ?>) ReflectionTestUtils.getField(builder, "options"));
        options.values().remove(List.of("usual"));
        return options.toString();
    }

    @Test
    void variablesOfTheProductionSetupApply() {
        var options = optionsFor(
                "RSC_COORDINATOR=https://a,https://b", "RSC_COORDINATOR_CA_FILE=ca",
                "RSC_USER=app", "RSC_PASSWORD=${x}",
                "RSC_REDIS_URL=rediss://:a,b@a,rediss://b", "RSC_REDIS_MODE=sentinel", "RSC_REDIS_SENTINEL_MASTER=main",
                "RSC_REDIS_USERNAME=user", "RSC_REDIS_PASSWORD_FILE=file", "RSC_REDIS_CA_FILE=ca", "RSC_TOKEN=");
        assertThat(options).isEqualTo("{coordinator=[https://a,https://b], coordinatorCaFile=ca, "
                + "credentials={login={password=${x}, username=app}}, redis={caFile=ca, mode=sentinel, "
                + "passwordFile=file, sentinelMaster=main, urls=[rediss://:a,b@a,rediss://b], username=user}}");
    }

    @Test
    void everyRedisOptionHasAProperty() {
        var options = optionsFor(
                "rsc.redis.url=rediss://a", "rsc.redis.database=2", "rsc.redis.server-name=b",
                "rsc.redis.node-mappings=a:1=b:2", "rsc.redis.connect-timeout=3s");
        assertThat(options).isEqualTo("{redis={connectTimeout=3000ms, database=2, nodeMappings={a:1=b:2}, "
                + "serverName=b, urls=[rediss://a]}}");
        assertThat(optionsFor("RSC_REDIS_URL=redis://a", "rsc.redis.connect-timeout=3s"))
                .isEqualTo("{redis={connectTimeout=3000ms, urls=[redis://a]}}");
        assertThatThrownBy(() -> optionsFor("rsc.redis.database=2")).hasMessageContaining("require rsc.redis.url");
    }

    @Test
    void secretGoesOnlyToTheAddressOfItsSource() {
        assertThat(optionsFor("rsc.coordinator=http://file", "RSC_TOKEN=secret"))
                .isEqualTo("{coordinator=[http://file]}");
        assertThat(optionsFor("rsc.redis.url=redis://file", "RSC_REDIS_PASSWORD=secret"))
                .isEqualTo("{redis={urls=[redis://file]}}");
        assertThat(optionsFor("spring.data.redis.host=boot", "RSC_REDIS_PASSWORD=secret")).doesNotContain("secret");
        assertThat(optionsFor(
                "rsc.redis.url=redis://file", "rsc.redis.password=secret", "RSC_REDIS_URL=redis://variable"))
                .isEqualTo("{redis={urls=[redis://variable]}}");
        assertThat(optionsFor("rsc.redis.url=redis://file", "rsc.redis.password=${SECRET}", "SECRET=chosen"))
                .isEqualTo("{redis={password=chosen, urls=[redis://file]}}");
        assertThat(optionsFor("RSC_REDIS_URL=redis://variable", "RSC_REDIS__PASSWORD=secret")).doesNotContain("secret");
        assertThatThrownBy(() -> optionsFor("rsc.redis.url=redis://file", "rsc.redis.pasword=secret"))
                .hasMessage("unknown properties: rsc.redis.pasword")
                .hasNoCause();
        assertThatThrownBy(() -> optionsFor("spring.data.redis.host=boot", "rsc.redis.password=secret"))
                .hasMessageContaining("require rsc.redis.url");
    }

    @Test
    void redisOfBootAppliesWithoutAnAddressOfOurOwn() {
        assertThat(optionsFor()).isEqualTo("{}");
        assertThat(optionsFor(
                "SPRING_DATA_REDIS_HOST=::1", "spring.data.redis.database=2", "spring.data.redis.password=pw"))
                .isEqualTo("{redis={password=pw, urls=[redis://[::1]:6379/2]}}");
        assertThat(optionsFor(
                "spring.data.redis.url=redis://p%40@boot:1", "spring.data.redis.ssl.enabled=true",
                "rsc.redis.ca-file=ca"))
                .isEqualTo("{redis={caFile=ca, password=p@, urls=[rediss://boot:1]}}");
        assertThat(optionsFor("spring.data.redis.cluster.nodes=a:1,b:2"))
                .isEqualTo("{redis={mode=cluster, urls=[redis://a:1, redis://b:2]}}");
        var sentinel = "spring.data.redis.sentinel.";
        assertThat(optionsFor(sentinel + "master=main", sentinel + "nodes=a:1", sentinel + "password=p@"))
                .isEqualTo("{redis={mode=sentinel, sentinelMaster=main, urls=[redis://:p%40@a:1/0]}}");
        assertThat(optionsFor(
                "spring.data.redis.password=boot", "spring.data.redis.host=boot", "rsc.redis.url=redis://own"))
                .isEqualTo("{redis={urls=[redis://own]}}");
    }

    @Test
    void tlsSettingThatCannotBePassedOnIsRefused() {
        for (var settings : List.of(
                List.of("spring.data.redis.host=boot", "spring.data.redis.ssl.bundle=redis"),
                List.of("rsc.redis.url=redis://file", "rsc.redis.ssl.enabled=true"),
                List.of("rsc.redis.url=rediss://file", "RSC_REDIS_CA_FILE=ca"),
                List.of("rsc.redis.url=rediss://file", "rsc.redis.tls-insecure=true", "RSC_REDIS_CA_FILE=ca"),
                List.of("rsc.coordinator=https://file", "RSC_COORDINATOR_CA_FILE=ca"))) {
            assertThatThrownBy(() -> optionsFor(settings.toArray(String[]::new)), "%s", settings)
                    .isInstanceOf(ConfigException.class);
        }
    }
}
