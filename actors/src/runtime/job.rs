//! Periodic background work, as passes that a test can run one at a time.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::Instant;

/// Work that is repeated until the shutdown starts.
///
/// The shutdown does not wait for a pass. A pass that must finish before the process exits
/// takes a [guard](super::Shutdown::try_guard).
pub trait Job: Send + 'static {
    /// Names the job in logs.
    const NAME: &'static str;
    /// Whether the first pass runs without waiting.
    const RUNS_AT_START: bool = false;

    /// Runs one pass, and logs its failures.
    fn run_once(&mut self) -> impl Future<Output = ()>;

    /// Waits until the next pass is due. `last_pass` is how long the previous one took, or zero.
    fn wait(&self, last_pass: Duration) -> impl Future<Output = ()>;
}

/// Whether the periodic jobs run by themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Jobs {
    /// Each job is repeated until the shutdown starts.
    Periodic,
    /// No job is started. A test calls [`Job::run_once`] for the passes that it needs.
    Manual,
}

/// Runs passes of `job` until `terminating` resolves. A panic ends only the pass.
pub(crate) async fn repeat<J: Job>(mut job: J, terminating: impl Future<Output = ()>) {
    let mut terminating = pin!(terminating);
    let mut last_pass = Duration::ZERO;
    if J::RUNS_AT_START {
        last_pass = timed_pass(&mut job).await;
    }
    loop {
        tokio::select! {
            biased;
            () = &mut terminating => return,
            () = job.wait(last_pass) => {}
        }
        last_pass = timed_pass(&mut job).await;
    }
}

async fn timed_pass<J: Job>(job: &mut J) -> Duration {
    let started = Instant::now();
    if AssertUnwindSafe(job.run_once()).catch_unwind().await.is_err() {
        crate::metrics::restarted();
        tracing::error!(job = J::NAME, "background job panicked");
    }
    started.elapsed()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tokio::time::sleep;

    use super::*;

    /// Takes a second for each pass and panics in the first. Waits ten seconds longer than the last took.
    struct Flaky<const RUNS_AT_START: bool> {
        finished_at: Arc<Mutex<Vec<Instant>>>,
    }

    impl<const RUNS_AT_START: bool> Job for Flaky<RUNS_AT_START> {
        const NAME: &'static str = "flaky";
        const RUNS_AT_START: bool = RUNS_AT_START;

        async fn run_once(&mut self) {
            sleep(Duration::from_secs(1)).await;
            let mut finished_at = self.finished_at.lock();
            finished_at.push(Instant::now());
            assert!(finished_at.len() > 1, "injected panic");
        }

        async fn wait(&self, last_pass: Duration) {
            sleep(last_pass + Duration::from_secs(10)).await;
        }
    }

    /// Returns the seconds at which passes finish, if the shutdown starts after `lifetime`.
    async fn passes<const RUNS_AT_START: bool>(lifetime: Duration) -> Vec<u64> {
        let started = Instant::now();
        let finished_at = Arc::<Mutex<Vec<Instant>>>::default();
        repeat(Flaky::<RUNS_AT_START> { finished_at: Arc::clone(&finished_at) }, sleep(lifetime)).await;
        finished_at.lock().iter().map(|at| (*at - started).as_secs()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn repeats_after_a_panic_until_shutdown() {
        assert_eq!(passes::<true>(Duration::from_secs(30)).await, [1, 13, 25]);
        assert_eq!(passes::<false>(Duration::from_secs(30)).await, [11, 23]);
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_does_not_interrupt_a_pass() {
        assert_eq!(passes::<false>(Duration::from_millis(10_500)).await, [11]);
    }
}
