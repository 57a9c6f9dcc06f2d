//! The demo's event loop.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use rsc_process::signals::Signals;
use rsc_protocol::admin::GroupResponse;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::board::{Board, EventKind, EventLine, Report};
use super::pool::ConsumerPool;
use super::private_redis::PrivateRedis;
use super::schedule::{self, Member, Step};
use super::screen::{GroupStatus, Screen};
use super::traffic::{self, Endpoints, GROUP, INITIAL_SHARDS, STREAM, Totals};

/// Time allowed for consumers to leave at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
/// Interval between requests for the group's state.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Callbacks report one shard each. Reports are collected for this long, so that they share a line.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// A producer, three consumers and their display.
pub(super) struct Demo {
    screen: Screen,
    board: Board,
    pool: ConsumerPool,
    reports: mpsc::UnboundedReceiver<Report>,
    group: watch::Receiver<GroupStatus>,
    totals: Arc<Totals>,
    /// The group poller and the producer. Dropping the set cancels them.
    _background: JoinSet<()>,
}

impl Demo {
    /// Starts to publish messages and to poll the group's state.
    pub(super) async fn start(
        screen: Screen,
        http: reqwest::Client,
        endpoints: Endpoints,
    ) -> anyhow::Result<Self> {
        let producer = traffic::start_producer(&endpoints).await.context("failed to start the producer")?;
        let totals = Arc::<Totals>::default();
        let (report_sender, reports) = mpsc::unbounded_channel();
        let (group_sender, group) =
            watch::channel(GroupStatus { state: "EMPTY".to_owned(), shard_count: INITIAL_SHARDS });
        let group_url = format!("{}/coord/v1/streams/{STREAM}/groups/{GROUP}", endpoints.coordinator);

        let mut background = JoinSet::new();
        background.spawn(poll_group(http, group_url, group_sender));
        background.spawn(traffic::publish_orders(producer, Arc::clone(&totals)));
        Ok(Demo {
            screen,
            board: Board::default(),
            pool: ConsumerPool::new(endpoints, Arc::clone(&totals), report_sender),
            reports,
            group,
            totals,
            _background: background,
        })
    }

    /// Runs until a signal arrives, `seconds` elapse or standard output closes, then shuts down.
    pub(super) async fn run(mut self, seconds: Option<u64>, redis: &mut PrivateRedis, signals: &mut Signals) {
        let mut each_second = interval(Duration::from_secs(1));
        each_second.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut elapsed = 0;
        let mut is_redis_running = true;
        while !self.screen.is_closed() {
            tokio::select! {
                biased;
                () = signals.next() => break,
                status = redis.wait_for_exit(), if is_redis_running => {
                    is_redis_running = false;
                    self.print_redis_exit(&status);
                }
                _ = each_second.tick() => {
                    if seconds.is_some_and(|seconds| elapsed >= seconds) {
                        break;
                    }
                    self.tick(elapsed);
                    elapsed += 1;
                }
                () = sleep(REPORT_INTERVAL) => self.print_reports(),
            }
        }
        self.shut_down(signals).await;
    }

    /// Performs the step that is due at `second` and prints the status row.
    fn tick(&mut self, second: u64) {
        match schedule::step_at(second) {
            Some(Step::Start(member)) => self.pool.start(member),
            Some(Step::Leave(member)) => self.pool.leave(member),
            Some(Step::Crash(member)) => self.pool.crash(member),
            None => {}
        }
        self.print_reports();
        self.screen.print_row(&self.board, &self.group.borrow(), &self.totals);
    }

    /// Applies and prints the reports that have arrived.
    fn print_reports(&mut self) {
        let reports = std::iter::from_fn(|| self.reports.try_recv().ok());
        for line in self.board.apply_all(reports) {
            self.screen.print_event(&line);
        }
    }

    fn print_redis_exit(&mut self, status: &str) {
        let text = format!("Redis exited ({status}); consumers will lose their leases");
        self.screen.print_event(&EventLine::new(EventKind::Failure, text));
    }

    /// Lets the consumers leave gracefully. A second signal skips the wait.
    async fn shut_down(&mut self, signals: &mut Signals) {
        let text = "stopping consumers (press Ctrl-C to exit immediately)";
        self.screen.print_event(&EventLine::new(EventKind::Left, text));
        for member in Member::ALL {
            self.pool.leave(member);
        }
        let all_left = async {
            while !self.board.all_stopped() {
                sleep(REPORT_INTERVAL).await;
                self.print_reports();
            }
        };
        tokio::select! {
            () = signals.next() => {}
            _ = timeout(SHUTDOWN_GRACE, all_left) => {}
        }
    }
}

/// Keeps `status` current until it is cancelled.
async fn poll_group(http: reqwest::Client, url: String, status: watch::Sender<GroupStatus>) {
    loop {
        let group = fetch_group(&http, &url).await;
        status.send_modify(|status| match group {
            Ok(group) if group.healthy => {
                status.state = state_name(&group);
                status.shard_count = group.shard_count;
            }
            Ok(_) => status.state = "UNHEALTHY".to_owned(),
            Err(_) => status.state = "UNAVAILABLE".to_owned(),
        });
        sleep(POLL_INTERVAL).await;
    }
}

async fn fetch_group(http: &reqwest::Client, url: &str) -> reqwest::Result<GroupResponse> {
    http.get(url).timeout(POLL_TIMEOUT).send().await?.error_for_status()?.json().await
}

/// Returns the group's state as the API names it.
fn state_name(group: &GroupResponse) -> String {
    serde_json::json!(group.state).as_str().unwrap_or_default().to_owned()
}
