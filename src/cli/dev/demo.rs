//! The demo's event loop.

use std::future::pending;
use std::time::{Duration, Instant};

use rsc_cli::process::signals::Signals;
use rsc_client::state::Settings;
use rsc_protocol::admin::GroupResponse;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::board::{Board, EventKind, EventLine};
use super::consumer::Report;
use super::pool;
use super::pool::{ConsumerPool, NAMES, Step};
use super::private_redis::PrivateRedis;
use super::screen::Screen;
use super::traffic::{SHARDS, Traffic};

/// Time allowed for consumers to leave at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(4);
/// Interval between requests for the group state.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct Demo {
    screen: Screen,
    board: Board,
    pool: ConsumerPool,
    reports: mpsc::UnboundedReceiver<Report>,
    group_state: watch::Receiver<String>,
    traffic: Option<Traffic>,
    /// The state poller and the producer. Dropping the set cancels them.
    _background: JoinSet<()>,
}

impl Demo {
    /// Starts the background tasks. `traffic` is `None` when the demo runs without Redis.
    pub(crate) fn new(
        screen: Screen,
        http: reqwest::Client,
        group_url: String,
        settings: Settings,
        traffic: Option<Traffic>,
    ) -> Self {
        let (report_tx, reports) = mpsc::unbounded_channel();
        let (state_tx, group_state) = watch::channel(String::new());
        let mut background = JoinSet::new();
        background.spawn(poll_group_state(http.clone(), group_url.clone(), state_tx));
        if let Some(traffic) = traffic.clone() {
            background.spawn(traffic.publish(http.clone(), group_url.clone()));
        }
        Demo {
            screen,
            board: Board::new(&NAMES, SHARDS),
            pool: ConsumerPool::new(group_url, http, settings, traffic.clone(), report_tx),
            reports,
            group_state,
            traffic,
            _background: background,
        }
    }

    /// Runs until a signal arrives, `seconds` elapse or standard output closes, then shuts down.
    pub(crate) async fn run(
        &mut self,
        seconds: Option<u64>,
        mut redis: Option<&mut PrivateRedis>,
        signals: &mut Signals,
    ) {
        let mut second = interval(Duration::from_secs(1));
        second.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut elapsed = 0;
        while !self.screen.is_closed() {
            tokio::select! {
                biased;
                () = signals.next() => break,
                status = redis_exit(&mut redis) => self.report_redis_exit(&status),
                Some(report) = self.reports.recv() => self.handle_report(&report),
                _ = second.tick() => {
                    if seconds.is_some_and(|seconds| elapsed >= seconds) {
                        break;
                    }
                    self.tick(elapsed);
                    elapsed += 1;
                }
            }
        }
        self.shut_down(signals).await;
    }

    /// Performs the steps due at `second` and prints the status row.
    fn tick(&mut self, second: u64) {
        for (step, index) in pool::steps_at(second) {
            self.perform(step, index);
        }
        let state = self.group_state.borrow().clone();
        self.screen.row(&self.board, &state, self.traffic.as_ref().map(Traffic::counts));
    }

    fn perform(&mut self, step: Step, index: usize) {
        // Print queued reports first to keep the output in order.
        while let Ok(report) = self.reports.try_recv() {
            self.handle_report(&report);
        }
        if let Some(line) = self.pool.perform(step, index, &mut self.board) {
            self.screen.event(&line);
        }
    }

    fn handle_report(&mut self, report: &Report) {
        for line in self.board.apply(report, Instant::now()) {
            self.screen.event(&line);
        }
    }

    fn report_redis_exit(&mut self, status: &str) {
        let text = format!("redis-server exited ({status}); leases cannot be renewed");
        self.screen.event(&EventLine::new(EventKind::Failure, text));
        let text = "consumers will stop reading when their leases expire";
        self.screen.event(&EventLine::new(EventKind::Failure, text));
    }

    /// Lets the consumers leave gracefully. A second signal skips the wait.
    async fn shut_down(&mut self, signals: &mut Signals) {
        let text = "stopping consumers (press Ctrl-C to exit immediately)";
        self.screen.event(&EventLine::new(EventKind::Left, text));
        self.pool.leave_all();
        let all_left = async {
            while !self.board.all_stopped()
                && let Some(report) = self.reports.recv().await
            {
                self.handle_report(&report);
            }
        };
        tokio::select! {
            () = signals.next() => {}
            _ = timeout(SHUTDOWN_GRACE, all_left) => {}
        }
    }
}

/// Resolves once when the private server exits. Stays pending if there is no server.
async fn redis_exit(redis: &mut Option<&mut PrivateRedis>) -> String {
    let Some(running) = redis else { return pending().await };
    let status = running.wait_for_exit().await;
    *redis = None;
    status
}

async fn poll_group_state(http: reqwest::Client, group_url: String, state_tx: watch::Sender<String>) {
    loop {
        let response = http.get(&group_url).timeout(Duration::from_secs(1)).send().await;
        let state = match response {
            Err(_) => "UNREACHABLE".to_owned(),
            Ok(response) if response.status().is_success() => match response.json::<GroupResponse>().await {
                Ok(group) if group.healthy => state_text(&group),
                _ => "UNHEALTHY".to_owned(),
            },
            Ok(_) => "UNAVAILABLE".to_owned(),
        };
        state_tx.send_replace(state);
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the wire name of the group's state.
fn state_text(group: &GroupResponse) -> String {
    let text = serde_json::to_value(group.state).ok();
    text.as_ref().and_then(serde_json::Value::as_str).unwrap_or_default().to_owned()
}
