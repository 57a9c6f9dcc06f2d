//! Shared by the black-box tests: real `redis-server` processes, the real binary, and clients.
//!
//! Every test brings its own servers on ports that the system chose, so tests run in parallel and in any
//! order. Whatever a test starts ends with it, also when it fails.
#![allow(dead_code, reason = "each test binary uses its part of this module")]
#![allow(unused_imports, reason = "each test binary uses its part of this module")]
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stderr,
    reason = "the helpers of a test fail like the test"
)]

mod ambush;
mod api;
mod chance;
mod child;
mod cli;
mod clock;
mod consumer;
mod daemon;
mod deaf;
mod fleet;
mod journal;
mod library;
mod member;
mod observer;
mod old_client;
mod producer;
mod proxy;
mod raw;
mod records;
mod redis_server;
pub(crate) mod redis_topologies;
mod replay;
mod scene;
mod stream;
mod tool;
mod wait;

pub(crate) use ambush::{AmbushProxy, Moment, StepFaults};
pub(crate) use api::{Api, Response, encode, group_path, monitoring_path};
pub(crate) use chance::seed;
pub(crate) use child::ChildGuard;
pub(crate) use cli::Cli;
pub(crate) use clock::ShiftedClock;
pub(crate) use consumer::{Consumer, ConsumerFactory, ConsumerStats, LoadBalancer, settle};
pub(crate) use daemon::{Daemon, DaemonBuilder};
pub(crate) use deaf::Deaf;
pub(crate) use fleet::Fleet;
pub(crate) use journal::{Overlap, OwnershipJournal, ReadInterval, monotonic_us};
pub(crate) use library::{
    ConsumerEvent, EventLog, add_message, add_messages, consumer_builder, consumer_builder_at,
    pending_entries, recording_handler, wait_for_heartbeats, wait_for_one_shard_each, wait_until_acked,
};
pub(crate) use member::{Member, heartbeat_until_stable, join_request};
pub(crate) use observer::{Observed, Observer};
pub(crate) use old_client::LegacyClient;
pub(crate) use producer::{Producer, ProducerStats, PublishError, Refresh};
pub(crate) use proxy::{Interception, Proxy};
pub(crate) use raw::{RawConnection, RawResponse, heartbeat_and_disconnect};
pub(crate) use records::{MessageLedger, MessageRef, ShardReader};
pub(crate) use redis_server::RedisServer;
pub(crate) use replay::{Replay, VersionTokens};
pub(crate) use scene::StreamFixture;
pub(crate) use stream::{Stream, scale_body};
pub(crate) use tool::{CommandOutput, DoctorReport, Finding, Tool};
pub(crate) use wait::{DEADLINE, wait_until, wait_until_blocking};
