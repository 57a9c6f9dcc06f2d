//! Threads, timeouts and shutdown.

mod arbiters;
pub(crate) mod background;
pub mod backoff;
mod shutdown;
pub mod time;
pub mod timeout;
pub(crate) mod watchdog;

use std::sync::Arc;

use tokio::time::Instant;

pub use self::arbiters::ArbiterPool;
pub use self::background::Background;
pub use self::shutdown::Shutdown;
use self::watchdog::Watchdog;
use crate::config::CoordinatorSettings;

/// The threads of the process, and its shutdown.
pub struct Runtime {
    /// The threads that run actors and admin operations.
    pub arbiters: ArbiterPool,
    /// The thread for work that grows with the number of groups.
    pub background: Arc<Background>,
    pub(crate) watchdog: Arc<Watchdog>,
    /// The work that must finish before the process exits.
    pub shutdown: Shutdown,
    pub(crate) started: Instant,
}

impl Runtime {
    pub(crate) fn start(settings: &CoordinatorSettings) -> Self {
        let started = Instant::now();
        let watchdog = Arc::new(Watchdog::new(settings.shortest_lease(), settings.workers, started));
        let arbiters = ArbiterPool::start(settings.workers, &watchdog);
        Self {
            arbiters,
            background: Arc::new(Background::start()),
            watchdog,
            shutdown: Shutdown::default(),
            started,
        }
    }
}
