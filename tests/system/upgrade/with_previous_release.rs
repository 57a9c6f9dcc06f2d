//! A deployment that the previous release's `rsc init` has generated is upgraded, and rolled back.
//!
//! Its configuration and its Redis users stay as they are. One key fails from start to end.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rsc_testkit::{rsc_path, wait_until};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use super::{output_of, previous_release, run_read_only_commands, sequences_by_key};
use crate::production::service::Service;
use crate::production::{GROUP, Production, STREAM, guide};

const FAILING_KEY: &str = "key-0";
const MESSAGES_PER_BATCH: u32 = 100;
const RESIZE_TIMEOUT: Duration = Duration::from_mins(2);

struct Applications<'a> {
    production: &'a Production,
    /// The directory of the logs.
    root: &'a Path,
}

impl Applications<'_> {
    fn command(&self, program: &str, arguments: &[&str], log: &str) -> Command {
        let mut command = Command::new(program);
        self.production.connect(&mut command);
        command.args(arguments).arg("--log").arg(self.root.join(log));
        command
    }

    /// Publishes five messages for each of 20 keys.
    async fn publish(&self, program: &str, batch: u32) {
        let mut command = self.command(program, &["produce", STREAM, "--keys", "20"], "published");
        command.args(["--count", &MESSAGES_PER_BATCH.to_string()]);
        command.args(["--first-sequence", &(batch * MESSAGES_PER_BATCH).to_string()]);
        let output = output_of(command).await;
        assert!(output.status.success(), "{program}: {output:?}");
    }

    fn start_consumer(&self, program: &str, flags: &[&str]) -> Service {
        let mut command = self.command(program, &["consume", STREAM, GROUP], "handled");
        command.args(["--max-retry-delay", "1s"]).args(flags);
        Service::start(command, self.root.join("consumer.log"))
    }

    /// Waits until the published messages have been handled once each, and in order.
    async fn wait_until_handled(&self, except_key: Option<&str>) {
        let read = |name: &str| fs::read(self.root.join(name)).unwrap_or_default();
        let mut expected = sequences_by_key(&read("published"), "published");
        expected.retain(|key, _| Some(key.as_str()) != except_key);
        let handled = || sequences_by_key(&read("handled"), "handled");
        let count = expected.values().flatten().count();
        wait_until("the messages are handled", async || handled().values().flatten().count() >= count).await;
        assert_eq!(handled(), expected);
    }
}

/// Runs the commands that read the configuration file, and those that read from a coordinator.
async fn run_commands(production: &Production, program: &str) {
    for arguments in [&["config", "check"][..], &["doctor"], &["backup", "-"]] {
        let mut command = production.maintenance_command(program);
        command.args(arguments).arg("--config").arg(production.path("rsc.toml"));
        let output = output_of(command).await;
        assert!(output.status.success(), "{program} {arguments:?}: {output:?}");
    }
    run_read_only_commands(|| production.operator_command(program), STREAM, GROUP).await;
}

/// Starts a load balancer that gives each connection to the next of `backends`. Returns its address.
async fn start_round_robin(backends: [String; 2]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        for backend in backends.iter().cycle() {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut server = TcpStream::connect(backend.as_str()).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    address
}

/// Confirms a plan with each command at each coordinator, and with the new one behind a load balancer.
async fn confirm_plans(production: &Production, old: &str, new: &str) {
    let run = async |program: &str, address: &str, arguments: &str| {
        let mut command = production.operator_command(program);
        command.env("RSC_COORDINATOR", format!("https://{address}")).args(arguments.split(' '));
        let output = output_of(command).await;
        assert!(output.status.success(), "{program} {arguments} at {address}: {output:?}");
    };
    let [first, second] = production.coordinator_addresses();
    let balancer = start_round_robin(production.coordinator_addresses()).await;
    run(new, &first, &format!("create {STREAM} replay")).await;
    for (program, address) in [(old, &first), (old, &second), (new, &first), (new, &second), (new, &balancer)]
    {
        run(new, &first, &format!("seek {STREAM} replay --to latest --yes --reason test")).await;
        // Without --yes, a seek to a time is planned first, also in a script.
        run(program, address, &format!("seek {STREAM} replay --to 1d")).await;
    }
    run(new, &first, &format!("delete {STREAM} replay --from-redis --yes --reason test")).await;
}

/// Starts a resize once the previous one has ended, which takes at least 35 s.
async fn start_resize(production: &Production, program: &str, shard_count: u32) {
    let deadline = Instant::now() + RESIZE_TIMEOUT;
    loop {
        let mut command = production.operator_command(program);
        command.args(["scale", STREAM, &shard_count.to_string(), "--yes", "--force"]);
        let output = output_of(command).await;
        if output.status.success() {
            return;
        }
        let is_busy = String::from_utf8_lossy(&output.stderr).contains("ACTIVE_MIGRATION_EXISTS");
        assert!(is_busy && Instant::now() < deadline, "{output:?}");
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release: make upgrade-test"]
async fn generated_deployment_rolls_there_and_back() {
    let (old, new) = (previous_release(), rsc_path());
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let mut production = Production::start_with(root, &old).await;
    let mut batch = 0;
    let mut shard_count = guide::number_after("--shards ");
    for coordinators in [[&old, &old], [&new, &old], [&new, &new], [&old, &new], [&old, &old]] {
        for (index, program) in coordinators.into_iter().enumerate() {
            production.replace_coordinator(root, index, program).await;
        }
        // Each version takes over the failing key, and a resize, from the other.
        for (program, other) in [(&old, &new), (&new, &old)] {
            let applications = Applications { production: &production, root };
            let mut consumer = applications.start_consumer(program, &["--fail-key", FAILING_KEY]);
            applications.publish(other, batch).await;
            batch += 1;
            applications.wait_until_handled(Some(FAILING_KEY)).await;
            wait_until("the key is reported", async || {
                production.operate(&["pending", STREAM, GROUP, "--key", FAILING_KEY]).contains("FAILING")
            })
            .await;
            run_commands(&production, other).await;
            consumer.stop().await;
        }
        if coordinators == [&new, &old] {
            confirm_plans(&production, &old, &new).await;
        }
        if coordinators[0] != coordinators[1] {
            shard_count += 4;
            start_resize(&production, &new, shard_count).await;
        }
    }

    let applications = Applications { production: &production, root };
    let _consumer = applications.start_consumer(&old, &[]);
    applications.wait_until_handled(None).await;
    production.assert_running();
}
