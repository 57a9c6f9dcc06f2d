//! The settings of a [`Group`].

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use rsc_protocol::GroupKey;

use super::Group;
use crate::clock::MAX_DURATION;
use crate::connection::Connection;
use crate::credentials::Credentials;
use crate::error::StartError;
use crate::transport::coordinator::CoordinatorClient;

/// Configures a [`Group`]. Created by [`Group::builder`].
///
/// Its default coordinator is that of a [consumer](crate::consumer::Consumer::builder).
#[derive(Clone)]
#[must_use]
pub struct GroupBuilder {
    pub(crate) connection: Connection,
    stream: String,
    group: String,
    timeout: Duration,
}

impl fmt::Debug for GroupBuilder {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("GroupBuilder")
            .field("stream", &self.stream)
            .field("group", &self.group)
            .finish_non_exhaustive()
    }
}

impl Default for GroupBuilder {
    fn default() -> Self {
        GroupBuilder {
            connection: Connection::default(),
            stream: String::new(),
            group: String::new(),
            timeout: Duration::from_secs(10),
        }
    }
}

impl GroupBuilder {
    /// Adds a coordinator URL, such as `http://127.0.0.1:8080`. Call once per instance, in any order.
    pub fn coordinator(mut self, url: impl Into<String>) -> Self {
        self.connection.options.coordinator.get_or_insert_default().push(url.into());
        self
    }

    /// Sets the PEM file of CAs trusted for `https://` coordinators. Default: the system roots.
    pub fn coordinator_ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.connection.options.coordinator_ca_file = Some(path.into());
        self
    }

    /// Sets the credentials of a user with the `KEYS` role.
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.connection.options.credentials = Some(credentials);
        self
    }

    /// Sets the stream prefix, such as `order-events`.
    pub fn stream(mut self, prefix: impl Into<String>) -> Self {
        self.stream = prefix.into();
        self
    }

    /// Sets the consumer group, such as `billing`.
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.group = group.into();
        self
    }

    /// Sets how long to wait for one coordinator, and for how long to repeat a request that fails.
    /// Default: 10 s.
    ///
    /// Every coordinator is tried at least once. One that is making a change gets another minute.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(MAX_DURATION);
        self
    }

    /// Checks the settings, and creates the client without connecting.
    ///
    /// # Errors
    /// Fails if a name, a URL or a file is invalid.
    pub fn build(self) -> Result<Group, StartError> {
        let settings = self.connection.resolve_coordinator()?;
        let name = GroupKey::new(self.stream.as_str(), self.group.as_str())?;
        if self.timeout.is_zero() {
            return Err(StartError::invalid_setting("timeout", "must be greater than zero"));
        }
        let coordinator = CoordinatorClient::new(&settings, &self.stream, Some(&self.group))?;
        Ok(Group { coordinator, name, timeout: self.timeout })
    }
}
