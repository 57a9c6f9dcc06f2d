//! Shared infrastructure for tests and benchmarks. Never a dependency of production code.
//!
//! Each module uses only those listed before it:
//!
//! | Module | Contents |
//! |---|---|
//! | `wait`, `seed`, `fuzz` | Polling with a deadline; random and fuzzer input |
//! | `os` | Child processes, ports, shifted clocks and slow DNS |
//! | `proxy` | [`Proxy`], which injects network faults |
//! | `redis` | [`RedisServer`], [`RedisCluster`], [`RedisSentinel`] and [`Haproxy`] |
//! | `http` | [`Api`] and other clients of the HTTP API |
//! | `rsc` | The `rsc` binary: [`Daemon`], [`Cli`] and [`Tool`] |
//! | `checks` | Checkers for exclusive ownership, delivery and metadata history |
//! | `clients` | [`Member`], [`Consumer`] and [`Producer`], independent of the client library |
//!
//! Every test starts its own servers on loopback ports, so tests can run in parallel. Processes are
//! killed on drop. Helpers panic on failure unless their name starts with `try_`.
#![allow(clippy::unwrap_used, clippy::panic, clippy::print_stderr, reason = "test helpers fail by panicking")]

mod checks;
mod clients;
#[cfg(doctest)]
mod doctests;
mod fuzz;
mod http;
mod os;
mod proxy;
mod redis;
mod rsc;
mod seed;
mod wait;

pub use crate::checks::journal::{Overlap, OwnershipJournal, ReadInterval, monotonic_us};
pub use crate::checks::ledger::{MessageLedger, MessageRef};
pub use crate::checks::observer::{Observed, Observer};
pub use crate::checks::replay::{Replay, VersionTokens};
pub use crate::clients::consumer::{Consumer, ConsumerFactory, ConsumerStats, settle};
pub use crate::clients::member::{Member, heartbeat_until_stable};
pub use crate::clients::member_state::{MemberState, join_request};
pub use crate::clients::producer::{Producer, ProducerHandle, ProducerStats, PublishError, Refresh};
pub use crate::clients::reader::ShardReader;
pub use crate::fuzz::FuzzInput;
pub use crate::http::api::{Api, Response, encode, group_path, monitoring_path};
pub use crate::http::balancer::LoadBalancer;
pub use crate::http::raw::{RawConnection, RawResponse, start_heartbeat};
pub use crate::http::stream::{Stream, scale_body};
pub use crate::http::web_server::start_web_server;
pub use crate::os::child::ChildGuard;
pub use crate::os::clock::ShiftedClock;
pub use crate::os::ports::free_port;
pub use crate::os::preload::slow_dns_library;
pub use crate::proxy::{Hook, Interception, Proxy};
pub use crate::redis::cluster::{Announced, ClusterSettings, RedisCluster};
pub use crate::redis::haproxy::{Balance, Haproxy};
pub use crate::redis::replica::SlowLink;
pub use crate::redis::sentinel::{RedisSentinel, SentinelSettings};
pub use crate::redis::server::RedisServer;
pub use crate::redis::slot_move::SlotMove;
pub use crate::rsc::cli::Cli;
pub use crate::rsc::command::{CommandOutput, go_worker, java_worker, rsc_path};
pub use crate::rsc::daemon::{Daemon, DaemonBuilder, affinity_rank};
pub use crate::rsc::tool::{DoctorReport, Finding, Tool};
pub use crate::seed::seed;
pub use crate::wait::{DEADLINE, wait_for, wait_until, wait_until_blocking};
