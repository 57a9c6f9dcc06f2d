//! Threads, timeouts and shutdown.

mod arbiters;
pub(crate) mod background;
pub(crate) mod backoff;
mod shutdown;
pub(crate) mod time;
pub(crate) mod timeout;
pub(crate) mod watchdog;

use std::sync::Arc;
use std::time::Instant;

use self::arbiters::ArbiterPool;
use self::background::Background;
use self::shutdown::Shutdown;
use self::watchdog::Watchdog;
use crate::config::CoordinatorSettings;

pub(crate) struct Runtime {
    pub(crate) arbiters: ArbiterPool,
    pub(crate) background: Arc<Background>,
    pub(crate) watchdog: Arc<Watchdog>,
    pub(crate) shutdown: Shutdown,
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
