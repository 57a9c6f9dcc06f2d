//! The daemon over HTTP, its configuration, and the tools of those who run it: black-box tests on real processes.
//!
//! One binary for all of them: what they share is compiled and linked once.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "the helpers of a test fail like the test"
)]

mod backup_gaps;
mod backup_restore;
mod cli_blocked;
mod cli_changes;
mod cli_exit_codes;
mod cli_explain;
mod cli_health;
mod cli_login;
mod cli_reads;
mod cli_scale;
mod cli_standstill;
mod cli_terminal;
mod cli_warnings;
mod cli_watch;
mod config;
mod deploy;
mod deploy_kubernetes;
mod dev;
mod docs;
mod doctor;
mod doctor_dead_servers;
mod doctor_groups;
mod http_access;
mod http_audit;
mod http_bodies;
mod http_console;
mod http_doubt;
mod http_errors;
mod http_events;
mod http_grafana;
mod http_group_metrics;
mod http_lifecycle;
mod http_monitoring;
mod http_names;
mod http_openapi;
mod http_raw_bytes;
mod http_redis_start;
mod http_routing;
mod http_scale;
mod http_stream_reads;
mod http_tls;
mod http_traces;
mod keys_of_another_type;
mod redis_rights;
mod repair_index;
mod restore_sound;
mod shipping;
#[path = "../support/mod.rs"]
mod support;
mod tools_topologies;
