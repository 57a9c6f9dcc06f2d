//! The table of situations. Each one is a test, which prints its rows and checks their bounds.
//!
//! `make parking` prints the whole table. The situations in which a shard moves need the sessions, and are
//! among the service tests.

use std::ops::Range;
use std::time::Duration;

use super::workload::{Message, Setup};
use super::world::World;

/// The figures of one situation.
#[derive(Debug)]
pub(super) struct Row {
    /// The longest wait of a healthy message, including those that were published when the trouble began.
    pub(super) first_wait: Duration,
    /// The longest wait of a healthy message that was published in the steady state.
    pub(super) wait: Duration,
    pub(super) healthy: Throughput,
    pub(super) troubled: Throughput,
}

/// The averages of some of the messages in the steady state.
#[derive(Debug)]
pub(super) struct Throughput {
    /// The attempts that start per second.
    pub(super) rate: f64,
    pub(super) handlers: f64,
}

impl World {
    /// Runs until the end of `steady_state`, checks the memory, and prints the row.
    pub(super) fn measure(
        &mut self,
        case: &str,
        steady_state: Range<Duration>,
        is_healthy: impl Fn(&Message) -> bool,
    ) -> Row {
        self.run_until(steady_state.end);
        let row = Row {
            first_wait: self.longest_wait(Duration::ZERO, &is_healthy),
            wait: self.longest_wait(steady_state.start, &is_healthy),
            healthy: self.throughput(&steady_state, &is_healthy),
            troubled: self.throughput(&steady_state, |message| !is_healthy(message)),
        };
        let Setup { shards, concurrency, limits, is_pull, share, .. } = self.setup;
        println!(
            "| {case} | {shards} shards, {concurrency} {}, batches of {} \
             | first wait {:.2} s | wait {:.2} s | healthy {:.1}/s | troubled {:.1}/s | {:.1} MiB \
             | {} fetches | {} fetched |",
            if is_pull { "receivers" } else { "handlers" },
            limits.messages,
            row.first_wait.as_secs_f64(),
            row.wait.as_secs_f64(),
            row.healthy.rate,
            row.troubled.rate,
            self.peak_bytes as f64 / f64::from(1 << 20),
            self.fetches.len(),
            self.fetches.iter().sum::<usize>(),
        );
        // A shard can exceed its share by one message for the reader, and by one for a retry.
        let largest = self.messages.iter().map(|message| message.size).max().unwrap();
        assert!(self.peak_bytes <= shards * (share + 2 * largest), "memory: {}", self.peak_bytes);
        row
    }

    fn throughput(&self, period: &Range<Duration>, filter: impl Fn(&Message) -> bool) -> Throughput {
        let calls = self.calls.iter().filter(|call| period.contains(&call.started_at));
        let attempts = calls.flat_map(|call| &call.numbers).filter(|number| filter(&self.messages[**number]));
        let rate = attempts.count() as f64 / (period.end - period.start).as_secs_f64();
        Throughput { rate, handlers: self.handlers_used(period, filter) }
    }
}
