//! Tests for layer precedence, origins and environment value parsing.

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::time::Duration;

use super::*;
use crate::config::keys;

fn from_file(text: &str) -> Result<Config, ConfigError> {
    from_file_and(text, Sources::default())
}

fn from_file_and(text: &str, sources: Sources) -> Result<Config, ConfigError> {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    load(&Sources { file: Some(file.path().to_owned()), ..sources }).map(|loaded| loaded.config)
}

fn sample() -> (String, Config) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("config/rsc.toml");
    let text = std::fs::read_to_string(&path).unwrap();
    (text, load(&Sources { file: Some(path), ..Sources::default() }).unwrap().config)
}

#[test]
fn resolves_relative_paths_of_a_file_against_its_directory() {
    let text = "[server.tls]\ncertificate-file = 'tls/a.crt'\nkey-file = '/a.key'";
    let tls = from_file_and(text, Sources::default()).unwrap().server.tls;
    assert_eq!(tls.certificate_file, Some(std::env::temp_dir().join("tls/a.crt")));
    assert_eq!(tls.key_file, Some("/a.key".into()));

    let tls = from_file_and(text, environment(&[("RSC_SERVER__TLS__KEY_FILE", "b.key")])).unwrap().server.tls;
    assert_eq!(tls.key_file, Some("b.key".into()));
}

#[test]
fn uses_client_variables_only_if_nothing_else_names_redis() {
    let variables = [
        ("RSC_REDIS_URL", "redis://a,redis://b"),
        ("RSC_REDIS_MODE", "cluster"),
        ("RSC_REDIS_PASSWORD", "007"),
        ("RSC_REDIS_CA_FILE", ""),
    ];
    let with = |name, value| load_with(&[&variables[..], &[(name, value)]].concat()).redis;
    let redis = load_with(&variables).redis;
    assert_eq!((redis.urls.len(), redis.mode), (2, RedisMode::Cluster));
    assert_eq!(redis.password.unwrap().expose(), "007");
    assert_eq!(with("RSC_REDIS__PASSWORD", "own").password.unwrap().expose(), "own");

    let password_with_flag = |url: &str| {
        let flag = Flag { name: "--redis-url", key: "redis.urls", value: vec![url].into() };
        load(&Sources { flags: vec![flag], ..environment(&variables) }).unwrap().config.redis.password
    };
    assert_eq!(password_with_flag("redis://b").unwrap().expose(), "007");
    assert_eq!(password_with_flag("redis://b/").unwrap().expose(), "007");
    assert_eq!(password_with_flag("redis://c"), None);
    assert_eq!(with("RSC_REDIS__URLS", "redis://c").password, None);
    let config = from_file_and("redis.urls = ['redis://c']", environment(&variables)).unwrap();
    assert_eq!(config.redis.password, None);
    let message = load_error(&[("RSC_REDIS_URL", "http://:hunter2@a")]);
    assert!(message.contains("variable RSC_REDIS_URL") && !message.contains("hunter2"), "{message}");
}

#[test]
fn applies_client_variables_to_the_url_of_a_flag() {
    let sources = |url: &str, variables: &[(&str, &str)]| {
        let flag = Flag { name: "--redis-url", key: "redis.urls", value: vec![url].into() };
        Sources { flags: vec![flag], ..environment(variables) }
    };
    let password = ("RSC_REDIS_PASSWORD", "app");
    for url in ["redis://a", "redis://:outdated@a"] {
        assert_eq!(load(&sources(url, &[password])).unwrap().config.redis.password.unwrap().expose(), "app");
    }

    let error = load(&sources("redis://a", &[("RSC_REDIS_CA_FILE", "ca")])).unwrap_err().to_string();
    assert!(
        error.starts_with("redis.tls.ca-file (environment variable RSC_REDIS_CA_FILE): is for TLS"),
        "{error}"
    );

    let config = from_file_and("redis.password-file = '/own'", sources("redis://a", &[password])).unwrap();
    assert_eq!((config.redis.password, config.redis.password_file), (None, Some("/own".into())));
    let with_url = sources("redis://a", &[password, ("RSC_REDIS_URL", "redis://a")]);
    assert_eq!(
        from_file_and("redis.password = 'own'", with_url).unwrap().redis.password.unwrap().expose(),
        "app"
    );
}

#[test]
fn uses_defaults_without_sources() {
    assert_eq!(load(&Sources::default()).unwrap().config, Config::default());
}

#[test]
fn sample_file_matches_defaults() {
    assert_eq!(sample().1, Config::default());
}

#[test]
fn sample_file_lists_every_key() {
    // Keys without a default are shown as `# key = value`; uncommented, the file must still be TOML.
    let (text, _) = sample();
    let uncommented: String = text
        .lines()
        .map(|line| {
            match line.strip_prefix("# ").filter(|rest| {
                rest.split_once(" = ").is_some_and(|(name, _)| {
                    name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
                })
            }) {
                Some(rest) => format!("{rest}\n"),
                None => format!("{line}\n"),
            }
        })
        .collect();
    let table: toml::Table = toml::from_str(&uncommented).unwrap();
    let mut written = Vec::new();
    collect("", &toml::Value::Table(table), &mut written);
    written.sort_unstable();
    let mut known: Vec<&str> = keys::leaves().collect();
    known.sort_unstable();
    assert_eq!(written, known);
}

fn collect(key: &str, value: &toml::Value, into: &mut Vec<String>) {
    match value {
        toml::Value::Table(entries) if !entries.is_empty() => {
            for (name, value) in entries {
                collect(&if key.is_empty() { name.clone() } else { format!("{key}.{name}") }, value, into);
            }
        }
        _ => into.push(key.to_owned()),
    }
}

#[test]
fn masked_toml_round_trips() {
    let config = load_with(&[
        ("RSC_STORE__KEY_PREFIX", "quote\"d and\\ back"),
        ("RSC_SERVER__WORKERS", "3"),
        ("RSC_COORDINATION__MEMBER_LEASE_TTL", "12345ms"),
        ("RSC_REDIS__URLS", "redis://host:1234/7"),
        ("RSC_SECURITY__AUTHENTICATE_MEMBER_API", "false"),
        ("RSC_TELEMETRY__LOG_FORMAT", "json"),
    ]);
    assert_eq!(from_file(&config.to_masked_toml().unwrap()).unwrap(), config);
    assert_eq!(from_file(&Config::default().to_masked_toml().unwrap()).unwrap(), Config::default());
}

#[test]
fn masks_secrets() {
    let config =
        load_with(&[("RSC_REDIS__URLS", "redis://user:hunter2@h"), ("RSC_REDIS__PASSWORD", "hunter2")]);
    let shown = format!("{}{config:?}", config.to_masked_toml().unwrap());
    assert!(!shown.contains("hunter2"), "{shown}");
    assert!(shown.contains("redis://user:***@h"), "{shown}");
    let again = from_file(&config.to_masked_toml().unwrap()).unwrap();
    assert_eq!(again.redis.password.unwrap().expose(), "***");
}

#[test]
fn keeps_environment_strings_verbatim() {
    for text in
        ["007", "12345", "1e3", "true", "1.0", " padded ", "[not, a, list]", "{x}", "\"quoted\"", "ünï🦀"]
    {
        let config = load_with(&[("RSC_REDIS__PASSWORD", text), ("RSC_REDIS__USERNAME", text)]);
        assert_eq!(config.redis.password.unwrap().expose(), text);
        assert_eq!(config.redis.username.as_deref(), Some(text));
    }
}

#[test]
fn parses_typed_environment_values() {
    let config = load_with(&[
        ("RSC_SERVER__WORKERS", " 8 "),
        ("RSC_SERVER__LISTEN", "[::1]:9"),
        ("RSC_SECURITY__AUTHENTICATE_MEMBER_API", "false"),
        ("RSC_COORDINATION__MEMBER_LEASE_TTL", "1m 30s"),
        ("RSC_COORDINATION__REBALANCE_TIMEOUT", "2m"),
        ("RSC_TELEMETRY__LOG_FORMAT", "json"),
    ]);
    assert_eq!(config.server.workers, Some(8));
    assert_eq!(config.server.listen.to_string(), "[::1]:9");
    assert!(!config.security.authenticate_member_api);
    assert_eq!(config.coordination.member_lease_ttl, Duration::from_secs(90));
    assert_eq!(config.telemetry.log_format, rsc_process::logging::LogFormat::Json);
}

#[test]
fn parses_comma_separated_and_toml_lists() {
    for text in ["redis://a/1", "[\"redis://a/1\"]", " redis://a/1 ", "[ 'redis://a/1', ]"] {
        assert_eq!(
            load_with(&[("RSC_REDIS__URLS", text)]).redis.urls[0].to_string(),
            "redis://a/1",
            "{text}"
        );
    }
    for text in ["redis://a, redis://b", "[\"redis://a\",\"redis://b\"]"] {
        assert!(load_error(&[("RSC_REDIS__URLS", text)]).contains("2 URLs"), "{text}");
    }
    let bad = load_error(&[("RSC_REDIS__URLS", "redis://a,hunter2@b")]);
    assert!(
        bad.starts_with("redis.urls[1] (environment variable RSC_REDIS__URLS): not a redis URL;"),
        "{bad}"
    );
    assert!(!bad.contains("hunter2"), "{bad}");
    assert!(load_error(&[("RSC_REDIS__URLS", "")]).contains("not a redis URL"));
    assert!(load_error(&[("RSC_REDIS__URLS", "[]")]).contains("at least one URL"));
}

#[test]
fn ignores_unrelated_variables() {
    let config = load_with(&[
        ("RSC_FOO", "1"),
        ("RSC_SERVER", "x"),
        ("RSC_SERVICE_HOST", "10.0.0.1"),
        ("RSC_PORT_8080_TCP", "tcp://10.0.0.1:8080"),
        ("rsc_server__listen", "0.0.0.0:1"),
        ("XRSC_SERVER__LISTEN", "0.0.0.0:1"),
        ("PATH", "/bin"),
    ]);
    assert_eq!(config, Config::default());
}

#[test]
fn rejects_unknown_variables() {
    assert_eq!(
        load_error(&[("RSC_STORE__KIND", "memory")]),
        "store.kind (environment variable RSC_STORE__KIND): unknown key; [store] has deployment-id, key-prefix, type"
    );
    assert!(load_error(&[("RSC_STORES__TYPE", "memory")]).contains("the sections are audit, "));
    for name in
        ["RSC_STORE__", "RSC___TYPE", "RSC_STORE__TYPE__X", "RSC_Store__Type", "RSC_SERVER__INSTANCE-ID"]
    {
        assert!(load_error(&[(name, "memory")]).contains("unknown key"), "{name}");
    }
}

#[test]
fn rejects_non_utf8_variables() {
    let bad = OsString::from_vec(vec![b'a', 0xff]);
    let sources = Sources { environment: vec![("RSC_STORE__KEY_PREFIX".into(), bad)], ..Sources::default() };
    let message = load(&sources).unwrap_err().to_string();
    assert!(message.starts_with("store.key-prefix (environment variable"), "{message}");
}

#[test]
fn errors_omit_secrets() {
    for text in [
        "redis.password = 4711",
        "security.token-secret = [4711]",
        "redis.urls = 4711",
        "redis.urls = [4711]",
    ] {
        let message = from_file(text).unwrap_err().to_string();
        assert!(message.contains("is not allowed here"), "{message}");
        assert!(!message.contains("4711"), "{message}");
    }
}

#[test]
fn rejects_mistyped_file_values() {
    for (text, message) in [
        ("server.workers = \"4\"", "server.workers"),
        ("server.workers = -1", "-1 is not allowed here; expected a whole number from 0 to 65535"),
        ("server.workers = 70000", "70000 is not allowed here"),
        ("server.workers = 1.5", "1.5 is not allowed here"),
        ("store.key-prefix = 7", "7 is not allowed here; expected a quoted string"),
        ("store.key-prefix = 2024-01-01", "a date is not allowed here"),
        ("redis.mode = 0", "0 is not allowed here"),
        (
            "redis.mode = \"sentry\"",
            "unknown value \"sentry\"; expected one of `standalone`, `cluster`, `sentinel`",
        ),
        ("store = \"memory\"", "is a table, not a value; write [store]"),
        ("security.metrics-require-auth = \"yes\"", "\"yes\" is not allowed here; expected true or false"),
        ("coordination.tick-interval = 1", "1 is not allowed here; expected a duration such as"),
        ("coordination.tick_interval = \"1s\"", "coordination.tick_interval"),
        ("\"store.type\" = \"memory\"", "unknown key"),
        ("server.listen = \"localhost\"", "\"localhost\" is not an IP address with a port"),
        ("insecure = true", "unknown key"),
    ] {
        let found = from_file(text).unwrap_err().to_string();
        assert!(found.contains(message), "{text}: {found}");
        assert!(found.contains("(file /"), "{text}: {found}");
        assert_eq!(found.lines().count(), 1, "{found}");
    }
}

#[test]
fn errors_escape_control_characters() {
    let message = from_file("\"a\\nb\\u001b[31m\" = 1").unwrap_err().to_string();
    assert!(message.starts_with("a\\nb\\u{1b}[31m (file"), "{message}");
}

#[test]
fn rejects_invalid_value_even_if_overridden() {
    let mut sources = environment(&[("RSC_COORDINATION__TICK_INTERVAL", "5 parsecs")]);
    sources.flags = vec![Flag { name: "--tick", key: "coordination.tick-interval", value: "1s".into() }];
    assert!(load(&sources).unwrap_err().to_string().contains("RSC_COORDINATION__TICK_INTERVAL"));

    let covering = environment(&[("RSC_SERVER__WORKERS", "2")]);
    let message = from_file_and("server.workers = \"two\"", covering).unwrap_err().to_string();
    assert!(message.starts_with("server.workers (file /"), "{message}");
}

#[test]
fn reported_error_is_deterministic() {
    let one = ("RSC_A__B", "");
    let other = ("RSC_C__D", "");
    assert_eq!(load_error(&[one, other]), load_error(&[other, one]));
}

#[test]
fn rejects_integers_for_enums() {
    for key in ["store.type", "redis.mode", "audit.sink", "telemetry.log-format"] {
        let message = from_file(&format!("{key} = 0")).unwrap_err().to_string();
        assert!(message.contains("0 is not allowed here"), "{message}");
    }
}

#[test]
fn reports_merged_layers() {
    let mut sources = environment(&[("RSC_STORE__TYPE", "memory"), ("RSC_FOO", "")]);
    sources.flags = vec![Flag { name: "--store", key: "store.type", value: "redis".into() }];
    let layers = load(&sources).unwrap().layers;
    assert_eq!(layers, ["built-in default", "environment variable RSC_STORE__TYPE", "flag --store"]);
}
