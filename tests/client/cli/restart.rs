//! `rsc consume --state-dir`. The lease outlasts a test, so only a resumed identity gets shards back.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rsc_testkit::{ChildGuard, Proxy, ShiftedClock, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use super::fixture::{Fixture, finish, spawn};
use crate::support::add_messages;

/// A consumer's handler never finishes, so its successor has a message waiting.
fn command(fixture: &Fixture, coordinator: &str, directory: &str, arguments: &[&str]) -> Command {
    let mut command = fixture.command_for("consume", "g", coordinator, arguments);
    command.args(["--handler-delay", "10m", "--log"]).arg(fixture.path("log"));
    command.arg("--state-dir").arg(fixture.path(directory));
    command
}

fn start(fixture: &Fixture, directory: &str, arguments: &[&str]) -> ChildGuard {
    spawn(&mut command(fixture, &fixture.daemon.url(), directory, arguments))
}

async fn kill(mut process: ChildGuard) -> String {
    process.signal(Signal::KILL);
    finish(process).await.1
}

/// Waits for the log's event of this kind with the given number, counting from 1.
async fn nth_event(fixture: &Fixture, kind: &str, number: usize) -> Value {
    wait_until(&format!("{kind} event {number}"), async || fixture.events(kind).len() >= number).await;
    fixture.events(kind).swap_remove(number - 1)
}

fn only_file(fixture: &Fixture, directory: &str) -> PathBuf {
    let mut files: Vec<_> = fs::read_dir(fixture.path(directory)).unwrap().collect();
    assert_eq!(files.len(), 1, "{files:?}");
    files.remove(0).unwrap().path()
}

async fn only_member(fixture: &Fixture) -> Value {
    let mut members = fixture.members().await;
    assert_eq!(members.len(), 1, "{members:?}");
    members.remove(0)
}

/// Starts another process as the only member, and waits until it has joined as a new incarnation.
async fn supersede(fixture: &Fixture, directory: &str) -> ChildGuard {
    let before = only_member(fixture).await["instanceId"].clone();
    let process = start(fixture, directory, &["--member-id", "m"]);
    wait_until("a new incarnation is active", async || {
        let member = only_member(fixture).await;
        member["instanceId"] != before && member["state"] == "ACTIVE"
    })
    .await;
    process
}

mod exclusive {
    use super::*;

    #[tokio::test]
    async fn crash_loop_resumes_at_once_and_moves_no_other_shard() {
        let fixture = Fixture::new(2).await;
        let _neighbour = start(&fixture, "state", &[]);
        let neighbour = nth_event(&fixture, "assigned", 2).await["member"].clone();
        let mut process = start(&fixture, "state", &[]);
        nth_event(&fixture, "assigned", 3).await;
        add_messages(&fixture.redis, 2, 0..2).await;
        nth_event(&fixture, "delivered", 2).await;
        let mut last =
            fixture.events("delivered").into_iter().find(|line| line["member"] != neighbour).unwrap();

        let clock = ShiftedClock::with_offset_secs(0);
        let mut delays = Vec::new();
        for round in 1..=5 {
            kill(process).await;
            // Each process finds the clock an hour further back.
            let offset = Duration::from_secs(3_600 * round);
            clock.set_offset_ms(-i64::try_from(offset.as_millis()).unwrap());
            let started = SystemTime::now();
            process = spawn(command(&fixture, &fixture.daemon.url(), "state", &[]).envs(clock.environment()));
            let next = nth_event(&fixture, "delivered", 2 + round as usize).await;
            let delivered = UNIX_EPOCH + Duration::from_micros(next["atUs"].as_u64().unwrap()) + offset;
            delays.push(delivered.duration_since(started).unwrap());
            assert_eq!((&next["member"], &next["shard"]), (&last["member"], &last["shard"]));
            assert!(next["fencingToken"].as_u64() > last["fencingToken"].as_u64(), "{last}, then {next}");
            last = next;
        }
        // A busy test machine can delay any start, but a wait in our code would delay them all.
        delays.sort();
        println!("first message after {delays:?}");
        assert!(delays[0] < Duration::from_millis(500), "{delays:?}");
        assert_eq!((fixture.events("revoked").len(), fixture.events("lost").len()), (1, 0));
        assert_eq!(fixture.events("assigned").len(), 3 + 5);
        assert_eq!(fs::read_dir(fixture.path("state")).unwrap().count(), 2);
    }
}

#[tokio::test]
async fn kill_during_a_revocation_completes_it() {
    let fixture = Fixture::new(2).await;
    add_messages(&fixture.redis, 2, 0..2).await;
    let arguments = ["--member-id", "m", "--concurrency", "2"];
    let process = fixture.spawn_observed(command(&fixture, &fixture.daemon.url(), "state", &arguments));
    nth_event(&fixture, "delivered", 2).await;
    let _other = start(&fixture, "state", &["--member-id", "other"]);
    wait_until("a shard is draining", async || fixture.stderr().contains("assigned=[] revoked=[")).await;
    kill(process).await;
    let _restarted = start(&fixture, "state", &arguments);
    let [one, other] = [nth_event(&fixture, "delivered", 3).await, nth_event(&fixture, "delivered", 4).await];
    assert!(one["shard"] != other["shard"] && one["member"] != other["member"], "{one} {other}");
}

#[tokio::test]
async fn late_join_of_the_dead_process_changes_nothing() {
    let fixture = Fixture::new(1).await;
    add_messages(&fixture.redis, 1, 0..1).await;
    let proxy = Proxy::start(fixture.daemon.port());
    let mut late = proxy.delay_next("memberEpoch");
    let dead = spawn(&mut command(&fixture, &proxy.http_url(), "state", &["--member-id", "m"]));
    late.reached().await;
    kill(dead).await;
    let _restarted = start(&fixture, "state", &["--member-id", "m"]);
    nth_event(&fixture, "delivered", 1).await;
    let before = only_member(&fixture).await;
    late.release();
    fixture.assert_stays_active("m").await;
    let after = only_member(&fixture).await;
    assert_eq!(
        (&after["instanceId"], &after["memberEpoch"]),
        (&before["instanceId"], &before["memberEpoch"])
    );
    assert_eq!(fixture.events("delivered").len(), 1);
}

/// The owner is frozen, so each successor must be a new incarnation that gets no shard.
#[tokio::test]
async fn doubt_never_gives_a_second_owner() {
    for doubt in ["frozen", "copied", "deleted", "replaced", "damaged", "unusable"] {
        let fixture = Fixture::new(1).await;
        let mut owner = start(&fixture, "state", &["--member-id", "m"]);
        nth_event(&fixture, "assigned", 1).await;
        owner.signal(Signal::STOP);
        let file = only_file(&fixture, "state");
        let copy = fixture.path("copy").join(file.file_name().unwrap());
        fs::create_dir(fixture.path("copy")).unwrap();
        fs::copy(&file, &copy).unwrap();
        let mut directory = "state";
        match doubt {
            "copied" => directory = "copy",
            "deleted" => fs::remove_dir_all(fixture.path("state")).unwrap(),
            "replaced" => fs::rename(&copy, &file).unwrap(),
            "damaged" => {
                kill(owner).await;
                fs::write(
                    &file,
                    fs::read_to_string(&file).unwrap().replace("firstSequence\":", "firstSequence\":1"),
                )
                .unwrap();
            }
            "unusable" => directory = "log/state",
            _ => {}
        }
        let stderr = kill(supersede(&fixture, directory).await).await;
        assert_eq!(fixture.events("assigned").len(), 1, "{doubt}");
        assert_eq!(stderr.contains("cannot use state_dir"), doubt == "unusable", "{doubt}: {stderr}");
    }
}

#[tokio::test]
async fn refused_identity_falls_back_to_the_lease() {
    let fixture = Fixture::new(1).await;
    let first = start(&fixture, "state", &["--member-id", "m"]);
    nth_event(&fixture, "assigned", 1).await;
    kill(first).await;
    let file = only_file(&fixture, "state");
    let backup = fs::read(&file).unwrap();
    for restart in 2..=3 {
        let process = start(&fixture, "state", &["--member-id", "m"]);
        nth_event(&fixture, "assigned", restart).await;
        kill(process).await;
    }
    // The restored file has an old sequence.
    fs::write(&file, backup).unwrap();
    kill(supersede(&fixture, "state").await).await;
    // A process with another directory supersedes the stored incarnation.
    kill(supersede(&fixture, "elsewhere").await).await;
    kill(supersede(&fixture, "state").await).await;
    assert_eq!(fixture.events("assigned").len(), 3);
}
