//! The settings of a [`Group`].

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use rsc_protocol::GroupKey;

use super::Group;
use crate::clock::MAX_DURATION;
use crate::credentials::Credentials;
use crate::error::StartError;
use crate::transport::coordinator::{CoordinatorClient, CoordinatorSettings};
use crate::transport::defaults;

/// Configures a [`Group`]. Created by [`Group::builder`].
///
/// Its default coordinator is that of a [consumer](crate::consumer::Consumer::builder).
#[derive(Clone)]
#[must_use]
pub struct GroupBuilder {
    coordinator: CoordinatorSettings,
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
            coordinator: CoordinatorSettings::default(),
            stream: String::new(),
            group: String::new(),
            timeout: Duration::from_secs(10),
        }
    }
}

impl GroupBuilder {
    /// Creates a builder for the coordinators that the environment names, like
    /// [`ConsumerBuilder::from_env`](crate::consumer::ConsumerBuilder::from_env). It needs no Redis
    /// variables.
    ///
    /// # Errors
    /// Names the variable that is missing or invalid.
    pub fn from_env() -> Result<Self, StartError> {
        if !defaults::has_variables() {
            return Ok(Self::default());
        }
        Ok(GroupBuilder { coordinator: CoordinatorSettings::from_env()?, ..Self::default() })
    }

    /// Adds a coordinator URL, such as `http://127.0.0.1:8080`. Call once per instance, in any order.
    pub fn coordinator(mut self, url: impl Into<String>) -> Self {
        self.coordinator.urls.push(url.into());
        self
    }

    /// Sets the PEM file of CAs trusted for `https://` coordinators. Default: the system roots.
    pub fn coordinator_ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.coordinator.ca_file = Some(path.into());
        self
    }

    /// Sets the credentials of a user with the `KEYS` role. Default: none.
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.coordinator.credentials = credentials;
        self
    }

    /// Says that the addresses are defaults of the caller's, so that a missing server is reported at once.
    #[doc(hidden)]
    pub fn addresses_are_default(mut self, are_default: bool) -> Self {
        self.coordinator.is_default = are_default;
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
    pub fn build(mut self) -> Result<Group, StartError> {
        defaults::apply_to_coordinator(&mut self.coordinator)?;
        let name = GroupKey::new(self.stream.as_str(), self.group.as_str())?;
        if self.timeout.is_zero() {
            return Err(StartError::invalid_setting("timeout", "must be greater than zero"));
        }
        let coordinator = CoordinatorClient::new(&self.coordinator, &self.stream, Some(&self.group))?;
        Ok(Group { coordinator, name, timeout: self.timeout })
    }
}
