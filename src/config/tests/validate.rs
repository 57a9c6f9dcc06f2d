//! Boundary tests for every validation rule.

use super::*;

#[test]
fn lease_must_cover_two_heartbeat_intervals() {
    load_with(&[("RSC_COORDINATION__HEARTBEAT_INTERVAL", "7500ms")]);
    assert_eq!(
        load_error(&[("RSC_COORDINATION__HEARTBEAT_INTERVAL", "7501ms")]),
        "coordination.member-lease-ttl (built-in default): 15s is shorter than two heartbeat intervals, with \
         coordination.heartbeat-interval = 7s 501ms (environment variable RSC_COORDINATION__HEARTBEAT_INTERVAL); \
         at least 15s 2ms is allowed"
    );
}

#[test]
fn durations_are_bounded_by_lease() {
    let lease = ("RSC_COORDINATION__MEMBER_LEASE_TTL", "9s");
    for (name, allowed, rejected, message) in [
        ("RSC_COORDINATION__REBALANCE_TIMEOUT", "9s", "8999ms", "8s 999ms is shorter than the lease"),
        ("RSC_COORDINATION__STALE_MEMBER_RETENTION", "18s", "17999ms", "is shorter than two leases"),
        ("RSC_COORDINATION__TICK_INTERVAL", "4500ms", "4501ms", "is longer than half a lease"),
        ("RSC_COORDINATION__MUTEX_TTL", "4500ms", "4501ms", "is longer than half a lease"),
        ("RSC_COORDINATION__MUTEX_ACQUIRE_TIMEOUT", "4500ms", "4501ms", "is longer than half a lease"),
        ("RSC_REDIS__COMMAND_TIMEOUT", "3s", "3001ms", "is longer than a third of a lease"),
        ("RSC_REDIS__CONNECT_TIMEOUT", "3s", "3001ms", "is longer than a third of a lease"),
    ] {
        let mutex = ("RSC_COORDINATION__MUTEX_TTL", "4s");
        let base: &[_] = if name == mutex.0 { &[lease] } else { &[lease, mutex] };
        load_with(&[base, &[(name, allowed)]].concat());
        let found = load_error(&[base, &[(name, rejected)]].concat());
        assert!(found.contains(message), "{found}");
        assert!(found.contains(&format!("(environment variable {name})")), "{found}");
        assert!(found.contains("coordination.member-lease-ttl = 9s"), "{found}");
    }
}

#[test]
fn command_timeout_must_be_below_mutex_ttl() {
    let command = ("RSC_REDIS__COMMAND_TIMEOUT", "1500ms");
    load_with(&[command, ("RSC_COORDINATION__MUTEX_TTL", "1501ms")]);
    let message = load_error(&[command, ("RSC_COORDINATION__MUTEX_TTL", "1500ms")]);
    assert!(message.starts_with("redis.command-timeout (environment variable RSC_REDIS"), "{message}");
    assert!(message.contains("is not shorter than the mutex TTL"), "{message}");
}

#[test]
fn wait_replicas_requires_redis_store() {
    let memory = ("RSC_STORE__TYPE", "memory");
    let replicas = ("RSC_REDIS__WAIT_REPLICAS", "1");
    load_with(&[memory, ("RSC_REDIS__WAIT_REPLICAS", "0")]);
    load_with(&[replicas]);
    let message = load_error(&[memory, replicas]);
    assert!(message.starts_with("redis.wait-replicas (environment variable RSC_REDIS"), "{message}");
    assert!(message.contains("store.type memory (environment variable RSC_STORE__TYPE)"), "{message}");
}

#[test]
fn default_timeouts_scale_down_with_lease() {
    let short = load_with(&[
        ("RSC_COORDINATION__HEARTBEAT_INTERVAL", "200ms"),
        ("RSC_COORDINATION__MEMBER_LEASE_TTL", "1s"),
        ("RSC_COORDINATION__REBALANCE_TIMEOUT", "2s"),
        ("RSC_COORDINATION__MUTEX_TTL", "500ms"),
    ]);
    let millis = std::time::Duration::from_millis;
    assert_eq!(short.redis.command_timeout, millis(250));
    assert_eq!(short.redis.connect_timeout, millis(333));
    assert_eq!(short.coordination.tick_interval, millis(333));
    assert_eq!(short.coordination.mutex_acquire_timeout, millis(333));
    let untouched = load_with(&[("RSC_COORDINATION__MEMBER_LEASE_TTL", "30s")]);
    assert_eq!(untouched.redis, Config::default().redis);
}

#[test]
fn drain_delay_must_be_below_shutdown_timeout() {
    load_with(&[("RSC_SERVER__SHUTDOWN_DRAIN_DELAY", "24s")]);
    let message = load_error(&[("RSC_SERVER__SHUTDOWN_DRAIN_DELAY", "25s")]);
    assert!(message.starts_with("server.shutdown-drain-delay (environment"), "{message}");
}

#[test]
fn group_limits_must_be_ordered() {
    for (name, value, allowed) in [
        ("RSC_COORDINATION__MAX_GROUP_LEASE_TTL", "61m", "at most 1h"),
        ("RSC_COORDINATION__MAX_GROUP_LEASE_TTL", "1s", "at least 2s"),
        ("RSC_COORDINATION__MAX_GROUP_REBALANCE_TIMEOUT", "4m", "at least 5m"),
    ] {
        let message = load_error(&[(name, value)]);
        assert!(message.contains(name) && message.contains(allowed), "{message}");
    }
}

#[test]
fn rejects_out_of_range_durations() {
    let mut seen = 0;
    for key in keys::leaves() {
        let default = serde_json::to_value(Config::default()).unwrap();
        let default =
            default.pointer(&format!("/{}", key.replace('.', "/"))).and_then(|value| value.as_str());
        if default.is_none_or(|text| humantime::parse_duration(text).is_err())
            || ["server.shutdown-drain-delay", "lag.sample-interval"].contains(&key)
        {
            continue;
        }
        seen += 1;
        let name = keys::environment_name(key);
        for (text, fragment) in
            [("0s", "0s is too short"), ("1500us", "finer than a millisecond"), ("2years", "a year")]
        {
            let message = load_error(&[(name.as_str(), text)]);
            assert!(message.starts_with(&format!("{key} (environment variable {name}): ")), "{message}");
            assert!(message.contains(fragment), "{message}");
        }
        for text in ["5", "-3s", "5 parsecs", "", "99999999999999999999s"] {
            let message = load_error(&[(name.as_str(), text)]);
            assert!(message.starts_with(&format!("{key} (environment variable {name}): ")), "{message}");
            assert!(message.contains("expected a duration such as 500ms, 3s or 10m"), "{message}");
        }
    }
    assert_eq!(seen, 18, "every duration was tried");
}

#[test]
fn rejects_out_of_range_numbers() {
    for (key, min, max) in [
        ("server.workers", 1, 512),
        ("server.max-connections", 1, 1_000_000),
        ("coordination.max-members-per-group", 1, 100_000),
        ("streams.max-shard-count", 1, 100_000),
    ] {
        let name = keys::environment_name(key);
        for allowed in [min, max] {
            load_with(&[(&name, &allowed.to_string())]);
        }
        for rejected in [min - 1, max + 1] {
            let message = load_error(&[(&name, &rejected.to_string())]);
            assert!(
                message.starts_with(&format!(
                    "{key} (environment variable {name}): {rejected} is out of range; 1 to {max}"
                )),
                "{message}"
            );
        }
    }
}

#[test]
fn insecure_requires_loopback_address() {
    for address in ["127.0.0.1:0", "127.9.9.9:1", "[::1]:8080", "[::ffff:127.0.0.1]:8080"] {
        load_with(&[("RSC_SERVER__LISTEN", address)]);
    }
    for address in ["0.0.0.0:8080", "[::]:8080", "10.0.0.1:80", "[::ffff:10.0.0.1]:80"] {
        let mut sources = environment(&[("RSC_SERVER__LISTEN", address)]);
        assert!(load(&sources).is_ok(), "{address}");
        sources.insecure = true;
        let message = load(&sources).unwrap_err().to_string();
        assert!(message.contains("is not a loopback address") && message.contains("--insecure"), "{message}");
    }
    for address in ["", "8080", "127.0.0.1", "127.0.0.1:70000", "localhost:8080", ":8080"] {
        assert!(
            load_error(&[("RSC_SERVER__LISTEN", address)]).contains("is not an IP address with a port"),
            "{address}"
        );
    }
    assert!(load(&Sources { insecure: true, ..Sources::default() }).unwrap().config.insecure);
}

#[test]
fn validates_key_prefix() {
    for (text, fragment) in
        [("", "is blank"), ("a{b}", "brace"), ("a\nb", "U+000A"), (&"x".repeat(513), "513 bytes")]
    {
        let message = load_error(&[("RSC_STORE__KEY_PREFIX", text)]);
        assert!(
            message.starts_with("store.key-prefix (environment variable RSC_STORE__KEY_PREFIX): "),
            "{message}"
        );
        assert!(message.contains(fragment), "{message}");
        assert_eq!(message.matches("store.key-prefix").count(), 1, "{message}");
    }
}

#[test]
fn rejects_conflicting_redis_credentials() {
    let url = ("RSC_REDIS__URLS", "redis://app:hunter2@h/2");
    for (name, same, other) in
        [("RSC_REDIS__USERNAME", "app", "ops"), ("RSC_REDIS__PASSWORD", "hunter2", "hunter3")]
    {
        load_with(&[url, (name, same)]);
        let message = load_error(&[url, (name, other)]);
        assert!(
            message.contains("differs from the one in redis.urls (environment variable RSC_REDIS__URLS)"),
            "{message}"
        );
        assert!(!message.contains("hunter"), "{message}");
    }
}

#[test]
fn rejects_incomplete_redis_credentials() {
    assert!(load_error(&[("RSC_REDIS__USERNAME", "app")]).starts_with("redis.username (environment"));
    assert!(load_error(&[("RSC_REDIS__URLS", "redis://app@h")]).starts_with("redis.urls (environment"));
    assert!(load_error(&[("RSC_REDIS__PASSWORD", "")]).contains("is empty"));
    load_with(&[("RSC_REDIS__PASSWORD", "alone")]);
}

#[test]
fn rejects_redis_flag_with_memory_store() {
    let flag = |name, key, value: figment::value::Value| Flag { name, key, value };
    let urls = flag("--redis-url", "redis.urls", vec!["redis://h".to_owned()].into());
    let mut sources = environment(&[("RSC_STORE__TYPE", "memory"), ("RSC_REDIS__URLS", "redis://h")]);
    assert!(load(&sources).is_ok(), "unused environment variables are allowed");
    sources.flags = vec![urls];
    let message = load(&sources).unwrap_err().to_string();
    assert!(message.starts_with("redis.urls (flag --redis-url): no Redis is used"), "{message}");
}

#[test]
fn validates_log_filter() {
    for filter in ["debug", "info,rsc_store=trace", "off", "rsc[txn{group=a}]=debug"] {
        load_with(&[("RSC_TELEMETRY__LOG_FILTER", filter)]);
    }
    for filter in ["", "rsc=loud", "a=b=c"] {
        assert!(
            load_error(&[("RSC_TELEMETRY__LOG_FILTER", filter)]).starts_with("telemetry.log-filter (env"),
            "{filter}"
        );
    }
}

#[test]
fn validates_otlp_endpoint() {
    for endpoint in ["http://127.0.0.1:4318", "https://collector.example/v1/traces"] {
        load_with(&[("RSC_TELEMETRY__OTLP_ENDPOINT", endpoint)]);
    }
    for (endpoint, fragment) in [
        ("", "is not an OTLP/HTTP URL"),
        ("127.0.0.1:4318", "is not an OTLP/HTTP URL"),
        ("grpc://h:4317", "is not an OTLP/HTTP URL"),
        ("http://anna:hunter2@h:4318", "OTEL_EXPORTER_OTLP_HEADERS"),
    ] {
        let message = load_error(&[("RSC_TELEMETRY__OTLP_ENDPOINT", endpoint)]);
        assert!(
            message.starts_with("telemetry.otlp-endpoint (env") && message.contains(fragment),
            "{message}"
        );
        assert!(!message.contains("hunter2"), "{message}");
    }
}

#[test]
fn rejects_invalid_users() {
    let user = |name: &str, password: &str, roles: &str| {
        format!("{{username={name:?},password={password:?},roles=[{roles}]}}")
    };
    let good = user("anna", "hunter2", "\"READ\"");
    for (users, fragment) in [
        (vec![user("", "hunter2", "\"READ\"")], "blank username"),
        (vec![user("a:b", "hunter2", "\"READ\"")], "colon"),
        (vec![user("a", "hunter2", "\"READ\"").replace("\"a\"", "\"a\\u0007b\"")], "control character"),
        (vec![user(&"x".repeat(129), "hunter2", "\"READ\"")], "128 bytes"),
        (vec![user("anna", "  ", "\"READ\"")], "blank password"),
        (vec![user("anna", "hunter2", "")], "no role"),
        (vec![user("anna", "hunter2", "\"GOD\"")], "\"GOD\" is not a role"),
        (vec![user("anna", "$argon2id$hunter2", "\"READ\"")], "argon2"),
        (vec![good.replace('}', ",streams=[]}")], "empty list of streams"),
        (vec![good.replace('}', ",streams=['{a,b}']}")], "pattern that cannot match"),
        (vec![good.replace('}', ",group='g'}")], "can limit only the roles"),
        (vec![good.clone(), good.clone()], "twice"),
    ] {
        let message = load_error(&[("RSC_SECURITY__USERS", &format!("[{}]", users.join(",")))]);
        assert!(message.starts_with("security.users") && message.contains(fragment), "{message}");
        assert!(!message.contains("hunter2"), "{message}");
    }
    let config = load_with(&[("RSC_SECURITY__USERS", &format!("[{good}]"))]);
    assert_eq!(config.security.users[0].roles, [Role::Read]);
    assert!(!config.to_masked_toml().unwrap().contains("hunter2"));
}

#[test]
fn rejects_invalid_security_settings() {
    for (name, value, fragment) in [
        ("SECURITY__TOKEN_SECRET", "hunter2", "has 7 bytes"),
        ("SECURITY__TOKEN_TTL", "999ms", "shorter than a second"),
        ("SECURITY__RATE_LIMIT__FAILED_LOGINS_PER_MINUTE", "1000001", "out of range"),
        ("SECURITY__RATE_LIMIT__MUTATIONS_PER_MINUTE", "-1", "whole number"),
        ("SECURITY__TRUSTED_PROXIES", "10.0.0.1,10.0.0.0/33", "\"10.0.0.0/33\" is not an IP address"),
        ("AUDIT__SINK", "syslog", "sink"),
        ("SERVER__TLS__KEY_FILE", "x", "requires server.tls.certificate-file"),
        ("SERVER__TLS__CERTIFICATE_FILE", "x", "requires server.tls.key-file"),
    ] {
        let message = load_error(&[(&format!("RSC_{name}"), value)]);
        assert!(message.contains(fragment), "{name}: {message}");
        assert!(!message.contains("hunter2"), "{message}");
    }
    let message = load_error(&[("RSC_AUDIT__SINK", "redis"), ("RSC_STORE__TYPE", "memory")]);
    assert!(message.starts_with("audit.sink") && message.contains("memory"), "{message}");
    load_with(&[
        ("RSC_SECURITY__TOKEN_SECRET", &"x".repeat(32)),
        ("RSC_SECURITY__RATE_LIMIT__MUTATIONS_PER_MINUTE", "0"),
        ("RSC_AUDIT__SINK", "redis"),
    ]);
}

#[test]
fn rejects_invalid_redis_settings() {
    let sentinel = [("RSC_REDIS__MODE", "sentinel"), ("RSC_REDIS__SENTINEL_MASTER", "m")];
    let cluster = [("RSC_REDIS__MODE", "cluster")];
    type Variables<'a> = &'a [(&'a str, &'a str)];
    let cases: [(Variables<'_>, Variables<'_>, &str); 14] = [
        (&[("RSC_REDIS__MODE", "sentinel")], &[], "redis.sentinel-master"),
        (&cluster, &[("RSC_REDIS__SENTINEL_MASTER", "m")], "redis.sentinel-master"),
        (&cluster, &[("RSC_REDIS__URLS", "redis://a/1")], "redis.urls"),
        (&cluster, &[("RSC_REDIS__URLS", "[]")], "redis.urls"),
        (&cluster, &[("RSC_REDIS__URLS", "redis://a,rediss://b")], "redis.urls"),
        (&cluster, &[("RSC_REDIS__URLS", "redis://:hunter2@a,redis://:other@b")], "redis.urls"),
        (&cluster, &[("RSC_REDIS__NODE_MAPPINGS", "{ \"a\" = \"b:1\" }")], "redis.node-mappings"),
        (
            &[("RSC_REDIS__URLS", "redis://:hunter2@a")],
            &[("RSC_REDIS__PASSWORD_FILE", "x")],
            "redis.password-file",
        ),
        (&[], &[("RSC_REDIS__TLS__INSECURE", "true")], "redis.tls.insecure"),
        (&sentinel, &[("RSC_REDIS__USERNAME", "u")], "redis.username"),
        (&[], &[("RSC_REDIS__NODE_MAPPINGS", "{ \"a:1\" = \"b:1\" }")], "redis.node-mappings"),
        (&[], &[("RSC_REDIS__TLS__CA_FILE", "x")], "redis.tls.ca-file"),
        (&[("RSC_REDIS__URLS", "rediss://a")], &[("RSC_REDIS__TLS__KEY_FILE", "x")], "redis.tls.key-file"),
        (&[], &[("RSC_REDIS__WAIT_REPLICAS", "11")], "redis.wait-replicas"),
    ];
    for (one, other, key) in cases {
        let message = load_error(&[one, other].concat());
        assert!(message.starts_with(key), "{one:?} {other:?}: {message}");
        assert!(!message.contains("hunter2"), "{message}");
    }
    for good in [
        [("RSC_REDIS__MODE", "cluster"), ("RSC_REDIS__URLS", "redis://a,redis://b/0")].as_slice(),
        &[&cluster[..], &[("RSC_REDIS__NODE_MAPPINGS", "{ \"a:1\" = \"[::1]:1\" }")]].concat(),
        &[&sentinel[..], &[("RSC_REDIS__URLS", "rediss://u:hunter2@a,rediss://b/3")]].concat(),
        &[&sentinel[..], &[("RSC_REDIS__URLS", "redis://u:x@a"), ("RSC_REDIS__PASSWORD", "y")]].concat(),
    ] {
        load_with(good);
    }
}
