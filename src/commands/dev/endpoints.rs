//! The addresses of the temporary servers, and how a program or a user learns them.

use std::fmt::Display;
use std::net::SocketAddr;
use std::process::Command;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rsc_protocol::GroupKey;

use super::ports::Ports;

/// The prefixes of the variables that locate a deployment or hold its credentials.
///
/// With `RSC_DATABASE_URL`, a relay would drain a real outbox into the temporary Redis.
const CONNECTION_VARIABLES: [&str; 8] = [
    "RSC_CONFIG",
    "RSC_COORDINATOR",
    "RSC_DATABASE_URL",
    "RSC_PASSWORD",
    "RSC_REDIS_",
    "RSC_STORE_",
    "RSC_TOKEN",
    "RSC_USER",
];

const PATH_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');

#[derive(Clone, Copy, Debug)]
pub(super) struct Endpoints {
    pub(super) coordinator: SocketAddr,
    pub(super) redis: SocketAddr,
}

impl Endpoints {
    pub(super) fn coordinator_url(&self) -> String {
        format!("http://{}", self.coordinator)
    }

    pub(super) fn redis_url(&self) -> String {
        format!("redis://{}", self.redis)
    }

    fn variables(&self) -> [(&'static str, String); 2] {
        [("RSC_COORDINATOR", self.coordinator_url()), ("RSC_REDIS_URL", self.redis_url())]
    }

    /// Replaces the connection settings that `command` would inherit.
    pub(super) fn pass_to(&self, command: &mut Command) {
        for name in inherited_variables() {
            command.env_remove(name);
        }
        command.envs(self.variables());
    }

    /// Describes the servers, and what another terminal must set to use them.
    pub(super) fn banner(&self, group: &GroupKey) -> String {
        let coordinator = self.coordinator_url();
        let stream_name = path_segment(group.stream_prefix());
        let group_name = path_segment(group.consumer_group());
        let mut lines = vec![
            format!("console      {coordinator}/console#/group/{stream_name}/{group_name}"),
            format!("coordinator  {coordinator}"),
            format!("Redis        {} (its data is lost on exit)", self.redis_url()),
        ];

        // Another terminal probably has the same variables as this one.
        let inherited = inherited_variables();
        let ports = Ports { coordinator: self.coordinator.port(), redis: self.redis.port() };
        if ports != Ports::DEFAULT || !inherited.is_empty() {
            lines.push("\nTo use these servers in another terminal, run this there first:".to_owned());
            if !inherited.is_empty() {
                lines.push(format!("  unset {}", inherited.join(" ")));
            }
            lines.extend(self.variables().map(|(name, value)| format!("  export {name}={value}")));
        }
        lines.join("\n") + "\n"
    }
}

/// Returns the names of the [`CONNECTION_VARIABLES`] that this process has.
fn inherited_variables() -> Vec<String> {
    std::env::vars_os()
        .filter_map(|(name, _value)| name.into_string().ok())
        .filter(|name| CONNECTION_VARIABLES.iter().any(|prefix| name.starts_with(prefix)))
        .collect()
}

/// Encodes the name of a stream or group for a URL.
pub(super) fn path_segment(name: &str) -> impl Display {
    utf8_percent_encode(name, PATH_ESCAPES)
}
