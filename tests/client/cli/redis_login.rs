//! The password file and unverified TLS, in the coordinator, the tools and the clients.

use std::fs;

use rsc_testkit::{Daemon, RedisServer, Stream, Tool, free_port, wait_until};

use super::fixture::{finish, spawn};

#[tokio::test]
async fn every_command_takes_a_password_file_and_skips_verification() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = directory.path().join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let generated = rcgen::generate_simple_self_signed(["other.example".to_owned()]).unwrap();
    let certificate = write("cert.pem", &generated.cert.pem());
    let key = write("key.pem", &generated.signing_key.serialize_pem());
    let port = free_port().to_string();
    let tls = ["--tls-port", &port, "--tls-cert-file", &certificate, "--tls-key-file", &key];
    let redis = RedisServer::start_with(&[&tls[..], &["--tls-auth-clients", "no"]].concat());
    redis.exec(&["ACL", "SETUSER", "app", "on", ">first", "~*", "+@all"]);
    let password_file = write("password", "first\n");
    let url = format!("valkeys://app@127.0.0.1:{port}");
    let flags = ["--redis-url", &url, "--redis-password-file", &password_file, "--redis-tls-insecure"];
    let warning = "certificate verification is disabled";

    let daemon = Daemon::builder(&flags).long_lease().start();
    daemon.wait_for_log(warning).await;
    let _stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;

    let rsc = |subcommand: &str| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_rsc"));
        command.args([subcommand, "orders", "g", "--count", "1", "--coordinator", &daemon.url()]);
        command.stderr(std::process::Stdio::piped());
        command
    };
    let consumer = spawn(rsc("consume").arg("--discard").args(flags));
    wait_until("the consumer connects", async || !redis.client_ports("rsc-consume").await.is_empty()).await;

    // The token expires. Both running processes must log in with the new one.
    write("password", "second\n");
    redis.exec(&["ACL", "SETUSER", "app", "resetpass", ">second"]);
    redis.exec(&["CLIENT", "KILL", "USER", "app"]);

    let mut produce = rsc("produce");
    produce.args(["--redis-url", &format!("{url}#insecure")]).env("RSC_REDIS_PASSWORD_FILE", &password_file);
    for process in [spawn(&mut produce), consumer] {
        let (code, stderr) = finish(process).await;
        assert!(code == Some(0) && stderr.contains(warning), "{stderr}");
    }
    let tool = Tool::at(&format!("{url}?ssl_cert_reqs=none")).set("redis", "password-file", &password_file);
    let backup = tool.run(&["backup", "-"]).await.expect_success();
    assert!(backup.stdout.contains("orders") && backup.stderr.contains(warning), "{backup:?}");

    let verifying = Tool::at(&url).set("redis", "password-file", &password_file);
    verifying.set("redis", "tls__ca-file", &certificate).doctor().await.expect("connection", "error", "TLS");
}
