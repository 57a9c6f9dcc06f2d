//! Chooses the coordinator instance for a group's requests (protocol: "Choosing a coordinator").
//!
//! Clients of the same group rank the instances in the same order, so one instance does the group's
//! work. This only saves CPU: any instance can serve any request.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use reqwest::StatusCode;
use rsc_protocol::hash::affinity_score;
use url::Url;

/// How often a client that has failed over checks whether a higher-ranked instance is back.
const FAILBACK_INTERVAL: Duration = Duration::from_secs(10);

/// The instances in order of preference, and the one in use.
pub(super) struct Affinity {
    urls: Vec<Url>,
    state: Mutex<State>,
}

struct State {
    /// An index into `urls`.
    current: usize,
    next_check: Instant,
    /// For each URL, the status of its last response if that did not come from a coordinator.
    foreign_statuses: Vec<Option<StatusCode>>,
}

impl Affinity {
    /// Ranks `urls`, which must not be empty.
    pub(super) fn new(mut urls: Vec<Url>, stream: &str, group: Option<&str>, now: Instant) -> Self {
        urls.sort_by_cached_key(|url| {
            let host = url.host_str().unwrap_or_default();
            let port = url.port_or_known_default();
            Reverse(affinity_score(host, port.unwrap_or_default(), stream, group.unwrap_or_default()))
        });
        let state = State { current: 0, next_check: now, foreign_statuses: vec![None; urls.len()] };
        Affinity { urls, state: Mutex::new(state) }
    }

    /// Returns the rank of the instance in use.
    pub(super) fn current(&self) -> usize {
        self.state.lock().current
    }

    pub(super) fn urls(&self) -> &[Url] {
        &self.urls
    }

    pub(super) fn url(&self, instance: usize) -> &Url {
        &self.urls[instance]
    }

    /// Records the status of a response that is not a coordinator's, or `None` for any other result.
    pub(super) fn record_foreign_status(&self, instance: usize, status: Option<StatusCode>) {
        self.state.lock().foreign_statuses[instance] = status;
    }

    /// Returns whether the last result at every URL was this foreign status.
    pub(super) fn all_returned(&self, status: StatusCode) -> bool {
        self.state.lock().foreign_statuses.iter().all(|last| *last == Some(status))
    }

    /// Switches to the next instance, unless a concurrent request already has.
    pub(super) fn fail_over(&self, from: usize, now: Instant) {
        let mut state = self.state.lock();
        if state.current == from {
            state.current = (from + 1) % self.urls.len();
            state.next_check = now + FAILBACK_INTERVAL;
        }
    }

    /// Returns whether the higher-ranked instances are due for a check, and schedules the next one.
    pub(super) fn take_due_check(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        let is_due = state.current > 0 && now >= state.next_check;
        if is_due {
            state.next_check = now + FAILBACK_INTERVAL;
        }
        is_due
    }

    /// Switches to an instance that is ready again, if it ranks above the one in use.
    pub(super) fn fail_back(&self, to: usize) {
        let mut state = self.state.lock();
        state.current = state.current.min(to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranking(hosts: &[&str], group: &str) -> Vec<String> {
        let urls = hosts.iter().map(|host| Url::parse(&format!("http://{host}")).unwrap()).collect();
        let affinity = Affinity::new(urls, "orders", Some(group), Instant::now());
        affinity.urls.iter().map(|url| url.host_str().unwrap().to_owned()).collect()
    }

    #[test]
    fn ranking_spreads_groups_and_depends_only_on_host_and_port() {
        let mut first_choices = 0;
        for group in (0..300).map(|index| format!("g{index}")) {
            let mut all = ranking(&["a", "b", "c"], &group);
            assert_eq!(ranking(&["c:80/", "user:secret@A", "b"], &group), all);
            first_choices += usize::from(all[0] == "a");
            all.retain(|host| host != "b");
            assert_eq!(ranking(&["a", "c"], &group), all);
        }
        assert!((75..=125).contains(&first_choices), "{first_choices}");
    }

    #[test]
    fn checks_for_failback_once_per_interval_after_failover() {
        let start = Instant::now();
        let urls = ["http://a", "http://b", "http://c"].map(|url| Url::parse(url).unwrap());
        let affinity = Affinity::new(urls.into(), "orders", None, start);
        let is_due = |seconds| affinity.take_due_check(start + Duration::from_secs(seconds));
        assert!(!is_due(10));
        affinity.fail_over(0, start);
        affinity.fail_over(0, start);
        assert_eq!(affinity.current(), 1);
        assert_eq!([9, 10, 19, 20].map(is_due), [false, true, false, true]);
        affinity.fail_back(2);
        assert_eq!(affinity.current(), 1);
        affinity.fail_back(0);
        assert!(affinity.current() == 0 && !is_due(60));
    }
}
