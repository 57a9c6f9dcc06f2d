//! Coordinators that keep their address when they are killed or replaced.

use tokio::task::spawn_blocking;

use super::consumers::peak_rss_kb;
use super::servers::Servers;
use rsc_testkit::{Api, Daemon, DaemonBuilder, Proxy, wait_until};

const FORBIDDEN_LOG_MESSAGES: [&str; 3] = ["invariants do not hold", "panicked", "group actor crashed"];

/// Coordinators that share one Redis, each behind its own proxy.
pub(crate) struct Coordinators {
    configure: fn(DaemonBuilder) -> DaemonBuilder,
    redis_url: String,
    redis_flags: &'static [&'static str],
    instances: Vec<(Proxy, Daemon)>,
    pub(crate) peak_rss_kb: u64,
}

async fn start(
    configure: fn(DaemonBuilder) -> DaemonBuilder,
    url: &str,
    flags: &'static [&'static str],
) -> Daemon {
    let url = url.to_owned();
    spawn_blocking(move || configure(Daemon::builder(&[&["--redis-url", &url], flags].concat())).start())
        .await
        .unwrap()
}

impl Coordinators {
    pub(crate) async fn start(
        redis: &Servers,
        count: usize,
        configure: fn(DaemonBuilder) -> DaemonBuilder,
    ) -> Self {
        let (redis_url, redis_flags) = (redis.url(), redis.flags());
        let mut instances = Vec::new();
        for _ in 0..count {
            let daemon = start(configure, &redis_url, redis_flags).await;
            instances.push((Proxy::start(daemon.port()), daemon));
        }
        Coordinators { configure, redis_url, redis_flags, instances, peak_rss_kb: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.instances.len()
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        self.instances.iter().map(|(proxy, _)| format!("http://127.0.0.1:{}", proxy.port())).collect()
    }

    pub(crate) fn api(&self, index: usize) -> Api {
        Api::new(&format!("127.0.0.1:{}", self.instances[index].0.port()))
    }

    pub(crate) fn apis(&self) -> Vec<Api> {
        (0..self.len()).map(|index| self.api(index)).collect()
    }

    /// Sends SIGKILL.
    pub(crate) fn kill(&mut self, index: usize) {
        self.inspect(index);
        let (proxy, daemon) = &mut self.instances[index];
        daemon.kill();
        proxy.set_upstream(None);
    }

    /// Restarts a killed coordinator.
    pub(crate) async fn start_again(&mut self, index: usize) {
        let daemon = start(self.configure, &self.redis_url, self.redis_flags).await;
        let (proxy, killed) = &mut self.instances[index];
        proxy.set_upstream(Some(daemon.port()));
        *killed = daemon;
    }

    /// Starts a successor, stops the old coordinator gracefully, then switches the address over.
    pub(crate) async fn replace(&mut self, index: usize) {
        let successor = start(self.configure, &self.redis_url, self.redis_flags).await;
        let (proxy, leaving) = &mut self.instances[index];
        leaving.terminate();
        wait_until("the replaced coordinator has exited", async || leaving.has_exited()).await;
        proxy.set_upstream(Some(successor.port()));
        assert_eq!(leaving.wait_for_exit().code(), Some(0), "{}", leaving.log());
        self.inspect(index);
        self.instances[index].1 = successor;
    }

    pub(crate) fn assert_clean_logs(&mut self) {
        for index in 0..self.instances.len() {
            self.inspect(index);
        }
    }

    fn inspect(&mut self, index: usize) {
        let daemon = &self.instances[index].1;
        self.peak_rss_kb = self.peak_rss_kb.max(peak_rss_kb(daemon.pid()));
        let log = daemon.log();
        let forbidden =
            log.lines().find(|line| FORBIDDEN_LOG_MESSAGES.iter().any(|never| line.contains(never)));
        assert!(forbidden.is_none(), "{forbidden:?}");
    }
}
