//! `rsc init` on an existing directory, without a running Redis. `packaging/production.sh` has one.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::Command;

use rsc_testkit::{free_port, rsc_path};
use tempfile::TempDir;

/// Nothing listens on port 1.
const ADDRESSES: &str = "--coordinator https://localhost:8443 --redis-url rediss://127.0.0.1:1";

struct Deployment(TempDir);

impl Deployment {
    fn new(addresses: &str) -> Self {
        let deployment = Deployment(tempfile::tempdir().unwrap());
        deployment.init(0, &format!("--stream orders {addresses}"));
        deployment
    }

    /// Runs `rsc init`, checks its exit code, and returns its output.
    fn init(&self, exit_code: i32, arguments: &str) -> String {
        let mut command = Command::new(rsc_path());
        let output =
            command.env_clear().arg("init").arg(self.0.path()).args(arguments.split(' ')).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(exit_code), "{arguments}: {text}");
        text
    }

    fn files(&self) -> BTreeMap<String, String> {
        let entries = fs::read_dir(self.0.path()).unwrap().map(Result::unwrap);
        entries
            .filter(|entry| entry.path().is_file())
            .map(|entry| {
                (entry.file_name().into_string().unwrap(), fs::read_to_string(entry.path()).unwrap())
            })
            .collect()
    }

    /// Returns the name of an application's Redis user.
    fn redis_user(&self, application: &str) -> String {
        let config = &self.files()["rsc.toml"];
        let id = config.lines().find_map(|line| line.strip_prefix("deployment-id = ")).unwrap();
        format!("rsc-{}-{application}", id.trim_matches('"'))
    }

    fn edit_config(&self, from: &str, to: &str) {
        let config = &self.files()["rsc.toml"];
        assert!(config.contains(from), "{config}");
        fs::write(self.0.path().join("rsc.toml"), config.replace(from, to)).unwrap();
    }
}

#[test]
fn adding_and_removing_an_application_keeps_the_operators_edits() {
    let deployment = Deployment::new(ADDRESSES);
    let config = deployment.0.path().join("rsc.toml");
    deployment.edit_config("[audit]", "# Ours.\n[lag]\nstall-timeout   = '9m' # Slow.\n\n[audit]");
    fs::set_permissions(&config, Permissions::from_mode(0o640)).unwrap();
    let before = deployment.files();

    let user = deployment.redis_user("mail");
    let report = deployment.init(1, &format!("--stream mail {ADDRESSES}"));
    assert!(
        report.contains("NOT updated") && report.contains(&format!("ACL SETUSER {user} on #")),
        "{report}"
    );
    let added = deployment.files();
    assert!(added["rsc.toml"].starts_with(&before["rsc.toml"]), "{}", added["rsc.toml"]);
    assert!(added["mail.env"].contains(&format!("RSC_REDIS_USERNAME={user}\n")));
    for name in ["redis.conf", "redis-users.txt"] {
        let users_with = |pattern| added[name].lines().filter(|line| line.contains(pattern)).count();
        assert_eq!((users_with("~orders:"), users_with("~mail:")), (2, 2), "{}", added[name]);
    }

    // The application could still log in to Redis.
    let report = deployment.init(1, "--app mail --remove");
    assert!(report.contains(&format!("ACL DELUSER {user}")), "{report}");
    let removed = deployment.files();
    assert_eq!(removed["rsc.toml"], before["rsc.toml"]);
    assert!(removed.keys().eq(before.keys()));
    assert!(removed.values().all(|text| !text.contains(&user)));
    assert_eq!(config.metadata().unwrap().permissions().mode() & 0o777, 0o640);
}

#[test]
fn an_edited_environment_file_still_names_the_user_to_revoke() {
    let deployment = Deployment::new(ADDRESSES);
    let edited = "\u{feff}export RSC_USER='orders'\r\nRSC_REDIS_USERNAME=\"renamed\" # Ours.\r\n";
    fs::write(deployment.0.path().join("app.env"), edited).unwrap();
    let report = deployment.init(1, "--app orders --remove");
    assert!(report.contains("ACL DELUSER renamed\n"), "{report}");
    assert!(!deployment.files().contains_key("app.env"));
}

#[test]
fn a_refused_change_leaves_every_file_alone() {
    let deployment = Deployment::new(ADDRESSES);
    let before = deployment.files();
    for (arguments, reason) in [
        ("--stream orders", "orders already exists"),
        ("--stream orders:eu", "shares Redis keys with orders"),
        ("--stream orders:eu --app europe", "the application orders would reach the messages of europe"),
        ("--stream orders:* --app europe --publish-only", "orders would reach the messages of europe"),
        ("--stream mail --stream ord*", "shares Redis keys with orders"),
        ("--stream prometheus", "is reserved"),
        ("--stream app", "app.env already exists"),
        ("--stream mail --app ../mail", "must start with"),
        ("--stream mail --redis-url rediss://elsewhere", "--redis-url differs"),
        ("--stream mail --redis-url rediss://127.0.0.1:1/1", "--redis-url differs"),
        ("--stream mail --coordinator https://elsewhere", "--coordinator differs"),
        ("--stream mail --consume-as *", "may contain only"),
        ("--stream mail --consume-as a --publish-only", "cannot be used with"),
        ("--app operator --remove", "is reserved"),
        ("--app mail --remove", "no application mail"),
    ] {
        let error = deployment.init(2, arguments);
        assert!(error.contains(reason), "{arguments}: {error}");
        assert_eq!(deployment.files(), before, "{arguments}");
    }
}

#[test]
fn a_stream_whose_keys_include_another_applications_is_refused() {
    let deployment = Deployment::new(ADDRESSES);
    deployment.init(1, "--stream mail:eu --app europe");
    let error = deployment.init(2, "--stream mail --app world");
    assert!(error.contains("the application world would reach the messages of europe"), "{error}");
    deployment.init(1, "--stream mail --stream mail:eu --app world");
}

/// Returns the addresses of a Redis that does not run, and of two coordinators on the same host.
fn one_host() -> String {
    let coordinators = "https://localhost:8443,https://localhost:8444";
    format!("--coordinator {coordinators} --redis-url rediss://127.0.0.1:{}", free_port())
}

/// `scripts/container-test` runs the file.
#[test]
fn containers_mount_only_their_own_files_and_own_them() {
    let deployment = Deployment::new(&one_host());
    deployment.init(1, "--stream mail");
    let files = deployment.files();
    let compose = &files["compose.yaml"];

    // An image may deny the host's path to the container's user, as it does `/root`.
    assert!(!compose.contains(deployment.0.path().to_str().unwrap()), "{compose}");
    let mut mounted = Vec::new();
    for mount in compose.split("./").skip(1) {
        let path = deployment.0.path().join(mount.split_once(':').unwrap().0);
        if path.is_dir() {
            mounted.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        }
        mounted.push(path);
    }
    mounted.sort();
    let names = mounted.iter().map(|path| path.strip_prefix(deployment.0.path()).unwrap().to_str().unwrap());
    let expected = [
        "coordinator",
        "coordinator/coordinator.crt",
        "coordinator/coordinator.key",
        "coordinator/redis-ca.crt",
        "coordinator/rsc.toml",
        "redis",
        "redis/redis.conf",
        "redis-ca.crt",
        "redis.crt",
        "redis.key",
    ];
    assert_eq!(names.collect::<Vec<_>>(), expected);
    for path in &mounted {
        let metadata = path.metadata().unwrap();
        assert_ne!(metadata.uid(), 0, "{path:?}");
        assert!(compose.contains(&format!("user: \"{}:{}\"", metadata.uid(), metadata.gid())), "{path:?}");
    }

    let read = |name: &str| fs::read_to_string(deployment.0.path().join(name)).unwrap();
    assert!(read("coordinator/rsc.toml").contains("username = \"mail\""));
    assert!(read("redis/redis.conf").contains(&deployment.redis_user("mail")));
    for port in [8443, 8444] {
        assert!(compose.contains(&format!("RSC_SERVER__LISTEN: \"127.0.0.1:{port}\"")), "{compose}");
    }
}

#[test]
fn printed_commands_start_every_coordinator_and_name_no_default_redis() {
    let deployment = Deployment(tempfile::tempdir().unwrap());
    let report = deployment.init(0, &format!("--stream orders {}", one_host()));
    for port in [8443, 8444] {
        assert!(report.contains(&format!("rsc.toml --listen 127.0.0.1:{port}\n")), "{report}");
    }
    assert!(report.contains("redis-cli <CONNECTION_OPTIONS> < "), "{report}");
}

#[test]
fn a_change_that_would_miss_the_containers_is_refused() {
    for (name, mounted) in [("rsc.toml", "coordinator/rsc.toml"), ("redis.conf", "redis/redis.conf")] {
        let deployment = Deployment::new(&one_host());
        // As `sed -i` does.
        let text = deployment.files().remove(name).unwrap();
        let config = deployment.0.path().join(name);
        fs::remove_file(&config).unwrap();
        fs::write(&config, text).unwrap();

        let error = deployment.init(2, "--app orders --remove");
        assert!(error.contains(&format!("no longer leads to the file {mounted}")), "{error}");
    }
}

#[test]
fn a_link_in_the_folder_of_redis_is_not_followed() {
    let deployment = Deployment::new(&one_host());
    let mounted = deployment.0.path().join("redis/redis.conf");
    let outside = tempfile::tempdir().unwrap();
    let other_file = outside.path().join("other.conf");
    fs::rename(&mounted, &other_file).unwrap();
    std::os::unix::fs::symlink(&other_file, &mounted).unwrap();
    let before = fs::read(&other_file).unwrap();

    deployment.init(2, "--app orders --remove");
    assert_eq!(fs::read(&other_file).unwrap(), before);
}

#[test]
fn only_servers_that_fit_on_one_host_get_a_compose_file() {
    for (addresses, has_compose) in [
        ("https://a:8443,https://a:8444 --redis-url redis://a", true),
        ("https://a:8443 --redis-url rediss://managed", false),
        ("https://a:8443,https://b:8444 --redis-url redis://a", false),
        ("https://localhost:8443,https://127.0.0.1:8443 --redis-url redis://localhost", false),
        ("https://a --redis-url redis://a", false),
        ("https://a:8443 --redis-url redis://a --redis-mode cluster", false),
    ] {
        let deployment = Deployment(tempfile::tempdir().unwrap());
        let report = deployment.init(0, &format!("--stream orders --coordinator {addresses}"));
        assert_eq!(deployment.files().contains_key("compose.yaml"), has_compose, "{addresses}");
        assert_eq!(report.contains("docker compose"), has_compose, "{report}");
        assert!(report.ends_with("rsc create orders <GROUP>\n"), "{report}");
    }
}

#[test]
fn a_new_redis_syncs_before_it_confirms() {
    for mode in ["standalone", "cluster"] {
        let deployment = Deployment::new(&format!("{ADDRESSES} --redis-mode {mode}"));
        assert!(deployment.files()["redis.conf"].contains("\nappendfsync always\n"), "{mode}");
    }
}

#[test]
fn a_successor_replaces_the_first_application() {
    let deployment = Deployment::new(ADDRESSES);
    deployment.edit_config(
        "rediss://127.0.0.1:1",
        &format!("rediss://{}@127.0.0.1:1/2", deployment.redis_user("").trim_end_matches('-')),
    );
    deployment.init(1, "--stream orders --app orders-2");
    deployment.init(1, "--app orders --remove");
    let files = deployment.files();
    assert!(!files.contains_key("app.env"));
    assert!(files["rsc.toml"].contains(r#"roles = ["MEMBER", "KEYS"]"#));
    // The coordinators' login stays out of it.
    assert!(files["orders-2.env"].contains("RSC_REDIS_URL=rediss://127.0.0.1:1/2\n"));
}

#[test]
fn every_application_gets_the_sentinels() {
    let urls = "rediss://rsc:lookup@127.0.0.1:1/3,rediss://rsc:lookup@127.0.0.1:2/3";
    let redis = format!("--redis-mode sentinel --sentinel-master main --redis-url {urls}");
    let deployment = Deployment::new(&format!("--coordinator https://localhost {redis}"));
    deployment.init(1, "--stream mail");
    let expected = format!("RSC_REDIS_URL={urls}\nRSC_REDIS_MODE=sentinel\nRSC_REDIS_SENTINEL_MASTER=main\n");
    for name in ["app.env", "mail.env"] {
        assert!(deployment.files()[name].contains(&expected), "{name}");
    }
}

#[test]
fn every_replica_gets_a_new_application() {
    let urls = "redis://127.0.0.1:1,redis://127.0.0.1:2,redis://127.0.0.1:3";
    let redis = format!("--redis-mode sentinel --sentinel-master main --redis-url {urls}");
    let deployment = Deployment::new(&format!("--coordinator https://localhost {redis}"));
    deployment.init(1, "--stream mail --consume-as billing");
    for name in ["redis-1.conf", "redis-2.conf", "redis-3.conf"] {
        assert!(deployment.files()[name].contains("(~mail:billing:dlq +xadd)"), "{name}");
    }
}

#[test]
fn a_new_deployment_takes_redis_from_the_environment() {
    let deployment = Deployment(tempfile::tempdir().unwrap());
    let mut command = Command::new(rsc_path());
    command.env_clear().env("RSC_REDIS_URL", "rediss://a:1,rediss://b:2").env("RSC_REDIS_MODE", "cluster");
    command.arg("init").arg(deployment.0.path());
    let output = command.args(["--stream", "orders", "--coordinator", "https://localhost"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let variables = &deployment.files()["app.env"];
    assert!(variables.contains("=rediss://a:1,rediss://b:2\nRSC_REDIS_MODE=cluster\n"), "{variables}");
}

#[test]
fn redis_without_tls_gets_one_note_and_no_certificate() {
    let deployment = Deployment(tempfile::tempdir().unwrap());
    let addresses = "--coordinator https://localhost --redis-mode cluster --redis-url redis://127.0.0.1:1";
    let reports = [(0, format!("--stream orders {addresses}")), (1, "--stream mail".to_owned())].map(
        |(exit_code, arguments)| deployment.init(exit_code, &arguments).matches("not encrypted").count(),
    );
    assert_eq!(reports, [1, 0]);
    for (name, text) in deployment.files() {
        assert!(
            !name.starts_with("redis-ca") && !text.contains("redis-ca") && !text.contains("tls-"),
            "{name}"
        );
    }
}

#[test]
fn rejects_databases_that_cannot_work() {
    for (redis, reason) in [
        ("cluster --redis-url rediss://a/1", "only has database 0"),
        ("cluster --redis-url rediss://a,redis://b", "same scheme and database"),
        ("sentinel --sentinel-master m --redis-url redis://a/1,redis://b", "same scheme and database"),
    ] {
        let deployment = Deployment(tempfile::tempdir().unwrap());
        let error = deployment.init(2, &format!("--stream a --coordinator https://a --redis-mode {redis}"));
        assert!(error.contains(reason) && deployment.files().is_empty(), "{redis}: {error}");
    }
}
