//! The connections, watchers and windows that the consumers of a process share.

use std::sync::Arc;

use rsc_redis::{ConnectionSettings, SettingsError};

use super::arrivals::Arrivals;
use super::windows::Windows;
use crate::transport::connections::{Connections, Registry};

/// Indexed by the Redis settings and `max_connections`.
static SHARED: Registry<(ConnectionSettings, usize), ConsumerConnections> = Registry::new();

pub(crate) struct ConsumerConnections {
    pub(crate) redis: Connections,
    pub(crate) arrivals: Arc<Arrivals>,
    pub(crate) windows: Arc<Windows>,
}

impl ConsumerConnections {
    /// Returns the connections of the process's consumers with these settings, without connecting.
    pub(crate) fn share(
        settings: &ConnectionSettings,
        max_connections: usize,
    ) -> Result<Arc<Self>, SettingsError> {
        let own = ConsumerConnections {
            redis: Connections::new(settings)?,
            arrivals: Arc::default(),
            windows: Arc::default(),
        };
        Ok(SHARED.share((settings.clone(), max_connections), own))
    }
}
