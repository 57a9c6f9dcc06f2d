//! The commands beside a coordinator whose answers have what this version does not know.

use std::ops::ControlFlow;

use rsc_testkit::{Cli, Daemon, Hook, Proxy, RedisServer, Stream, wait_until};

/// Replaces texts in responses. Each pair has one length, so that `Content-Length` stays right.
#[derive(Clone)]
struct Rewrite(&'static [(&'static str, &'static str)]);

impl Hook for Rewrite {
    fn on_reply(&mut self, bytes: &mut Vec<u8>) -> ControlFlow<()> {
        for (known, unknown) in self.0 {
            *bytes = String::from_utf8_lossy(bytes).replace(known, unknown).into_bytes();
        }
        ControlFlow::Continue(())
    }
}

#[tokio::test]
async fn shows_unknown_values_as_they_came() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    redis.exec(&["XADD", "orders:g:dlq", "*", "n", "1"]);
    let rewrite = Rewrite(&[
        ("DEAD_LETTERS", "NEWER_THINGS"),
        ("\"WARNING\"", "\"CAUTION\""),
        ("\"UNOWNED\"", "\"SHELVED\""),
        ("\"EMPTY\"", "\"QUIET\""),
        ("\"redis\"", "\"newer\""),
    ]);
    let proxy = Proxy::with_hook(Some(daemon.port()), rewrite);
    let cli = Cli::for_urls(&[&proxy.http_url()]);
    let run = async |command: &str| cli.run(&Vec::from_iter(command.split(' '))).await.expect_success();

    let problem = "caution: orders/g: NEWER_THINGS: 1 dead letter";
    wait_until("health has the problem", async || run("health").await.stdout.contains(problem)).await;
    for (command, expected) in [
        ("health", "next step: Redrive or purge them\n"),
        ("groups", "NEWER_THINGS"),
        ("groups --output json", "SHOW_NEWER_THINGS"),
        ("lag", "NEWER_THINGS"),
        ("lag orders g", "NEWER_THINGS"),
        ("describe orders g", "QUIET"),
        ("describe orders g --all", "SHELVED"),
    ] {
        let output = run(command).await.stdout;
        assert!(output.contains(expected), "{command}: {output}");
    }
}

#[tokio::test]
async fn reports_an_answer_that_it_cannot_read() {
    let daemon = Daemon::memory().long_lease().start();
    let rewrite = Rewrite(&[("\"streamPrefix\"", "\"streamSuffix\""), ("\"uptimeMs\"", "\"uptimeNs\"")]);
    let proxy = Proxy::with_hook(Some(daemon.port()), rewrite);
    let cli = Cli::for_urls(&[&proxy.http_url()]);

    let creation = cli.run(&["create", "orders", "g"]).await;
    assert!(creation.code == 1 && creation.stderr.contains("has accepted the request"), "{creation:?}");
    for command in [&["health"][..], &["health", "--output", "json"], &["groups"]] {
        let run = cli.run(command).await;
        assert!(run.code == 1 && run.stderr.contains("cannot read the response"), "{run:?}");
    }
    // A read goes on to a coordinator whose answer is readable.
    Cli::for_urls(&[&proxy.http_url(), &daemon.url()]).run(&["groups"]).await.expect_success();
}
