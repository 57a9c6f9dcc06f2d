//! Runs the Python consumer from docs/guides/other-languages.md. The Go version is not run.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rsc_protocol::admin::GroupState;
use rsc_testkit::{ChildGuard, Daemon, RedisServer, Stream, wait_until};
use rustix::process::Signal;

use crate::support::{add_messages, wait_until_acked};

struct Fixture {
    redis: RedisServer,
    /// Serves the consumers, which have to authenticate.
    daemon: Daemon,
    directory: tempfile::TempDir,
}

impl Fixture {
    fn log(&self, member: &str) -> PathBuf {
        self.directory.path().join(member)
    }

    fn consume(&self, member: &str) -> ChildGuard {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/guides/other-languages.md");
        let page = fs::read_to_string(page).unwrap();
        let program = page.split("```python\n").nth(1).unwrap().split("```").next().unwrap();
        let child = Command::new("python3")
            .args(["-c", program, "orders", "g", member])
            .env("RSC_COORDINATOR", self.daemon.url())
            .envs([("RSC_USER", "app"), ("RSC_PASSWORD", "pw")])
            .env("REDIS", format!("127.0.0.1:{}", self.redis.port()))
            .stdin(Stdio::null())
            .stdout(File::create(self.log(member)).unwrap())
            .stderr(Stdio::piped())
            .spawn();
        ChildGuard::new(child.unwrap())
    }

    /// Returns the stream key and ID of each message that these members handled.
    fn handled(&self, members: &[&str]) -> Vec<String> {
        let logs = members.iter().map(|member| fs::read_to_string(self.log(member)).unwrap_or_default());
        let text: String = logs.collect();
        text.lines().map(|line| line.split(' ').take(2).collect::<Vec<_>>().join(" ")).collect()
    }
}

#[tokio::test]
async fn python_consumer_claims_rebalances_and_leaves() {
    let redis = RedisServer::start();
    let admin = Daemon::redis(&redis).long_lease().start();
    let stream = Stream::create(&admin.api(), "orders", 4, &["g"]).await;
    let users = "security.users = [{ username = 'app', password = 'pw', roles = ['MEMBER'] }]";
    let daemon = Daemon::redis(&redis).long_lease().secure(users).start();
    let fixture = Fixture { redis, daemon, directory: tempfile::tempdir().unwrap() };
    add_messages(&fixture.redis, 4, 0..40).await;
    // Leave one message pending, as a crashed consumer would.
    let read = ["XREADGROUP", "GROUP", "g", "crashed", "COUNT", "1", "STREAMS", "orders:0", ">"];
    fixture.redis.command::<redis::Value>(&read).await;

    let mut first = fixture.consume("a");
    wait_until("the first has handled all", async || fixture.handled(&["a"]).len() == 40).await;
    let mut second = fixture.consume("b");
    wait_until("each owns two shards", async || {
        let group = admin.api().group(stream.group()).await;
        group.state == GroupState::Stable && group.current_assignment_summary.values().eq(&[2, 2])
    })
    .await;
    // Both lose their connections to Redis.
    wait_until_acked(&fixture.redis, 4).await;
    fixture.redis.command::<i64>(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    add_messages(&fixture.redis, 4, 40..80).await;
    wait_until("both have handled", async || fixture.handled(&["a", "b"]).len() == 80).await;
    assert_eq!(fixture.handled(&["b"]).len(), 20);

    first.signal(Signal::TERM);
    let ended = first.wait().await;
    assert!(ended.status.success(), "{ended:?}");
    // The first consumer left cleanly, so the second does not wait for its lease.
    add_messages(&fixture.redis, 4, 80..120).await;
    wait_until("the second has handled the rest", async || fixture.handled(&["b"]).len() == 60).await;
    second.signal(Signal::TERM);
    let ended = second.wait().await;
    assert!(ended.status.success(), "{ended:?}");
    let handled = fixture.handled(&["a", "b"]);
    assert_eq!(handled.iter().collect::<BTreeSet<_>>().len(), handled.len(), "no duplicates: {handled:?}");
    wait_until_acked(&fixture.redis, 4).await;
}
