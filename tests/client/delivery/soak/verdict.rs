//! Checks a finished month, and writes its report.

use rsc_protocol::streams::DeadLetterList;

use super::events::{DEAD_LETTER_ALERT, Event};
use super::prometheus::{Episode, FIRING, GROUP_ERRORS};
use super::traffic::Ledger;
use super::{Month, now};
use crate::delivery::harness::{Findings, HandlerCall, MAX_SHOWN, Outcome, Status, check, find_bug};
use crate::production::{GROUP, MAXMEMORY, STREAM};

/// Prometheus can show a condition this many seconds late: it scrapes, and then evaluates the rules.
const PROMETHEUS_DELAY: u64 = 20;
/// Publishing must work again this many seconds after the Redis master has been killed.
const MAX_FAILOVER_SECONDS: u64 = 20;

pub(super) struct Verdict {
    pub(super) findings: Findings,
    /// Markdown.
    pub(super) report: String,
}

impl Month {
    /// Ends the traffic, checks everything, and stops the deployment.
    pub(super) async fn judge(mut self) -> Verdict {
        self.traffic.stop().await;
        self.catch_up().await;
        self.violations.extend(self.timeline.leaks());
        let ledger = self.traffic.ledger();
        self.check_publishing(&ledger);
        self.check_dead_letters();
        self.clear_dead_letters().await;
        self.violations.extend(self.production.doctor().err());
        let episodes = self.check_alerts().await;
        let logs = self.production.coordinators.iter().map(|coordinator| coordinator.log());
        self.violations.extend(logs.filter_map(|log| find_bug(&log)));

        while !self.workers.running.is_empty() {
            self.workers.stop(0).await;
        }
        self.finish_bad_messages();
        let mut findings = check(&self.workers.ended, &ledger.published);
        self.violations.append(&mut findings.violations);
        findings.violations = std::mem::take(&mut self.violations);
        Verdict { report: self.report(&findings, &ledger, &episodes), findings }
    }

    /// Returns the events that were going on at `time`, or at most `delay` seconds before.
    fn events_at(&self, time: u64, delay: u64) -> impl Iterator<Item = Event> {
        let current =
            self.events.iter().filter(move |(_, span)| (*span.start()..=span.end() + delay).contains(&time));
        current.map(|(event, _)| *event)
    }

    fn has_started(&self, event: Event, time: u64) -> bool {
        self.events.iter().any(|(past, span)| *past == event && *span.start() <= time)
    }

    fn check_publishing(&mut self, ledger: &Ledger) {
        let is_in_failover = |time| self.events_at(time, 0).any(|event| event == Event::Failover);
        if let Some((time, error)) = ledger.failures.iter().find(|(time, _)| !is_in_failover(*time)) {
            self.violations.push(format!("a publish failed in second {}: {error}", time - self.started));
        }
        for (_, span) in self.events.iter().filter(|(event, _)| *event == Event::Failover) {
            let times = ledger.failures.iter().map(|(time, _)| *time);
            let last_failure = times.filter(|time| span.contains(time)).max();
            let seconds = last_failure.map_or(0, |time| time - span.start());
            if seconds > MAX_FAILOVER_SECONDS {
                self.violations.push(format!("a publish failed {seconds} s after the master was killed"));
            }
        }
        if ledger.payload_bytes <= MAXMEMORY {
            self.violations.push("all traffic would have fitted into Redis".to_owned());
        }
    }

    fn check_dead_letters(&mut self) {
        let list = self.production.operate(&["dlq", "list", STREAM, GROUP, "--details", "--output", "json"]);
        let list: DeadLetterList = serde_json::from_str(&list).unwrap();
        let fields = list.messages.iter().flat_map(|dead_letter| &dead_letter.entry.fields);
        let values = fields.filter(|(name, _)| name.0 == b"sequence").map(|(_, value)| &value.0);
        let sequences: Vec<u32> =
            values.map(|value| str::from_utf8(value).unwrap().parse().unwrap()).collect();
        if sequences != self.bad_messages {
            self.violations.push(format!("the dead letters are {sequences:?}, not {:?}", self.bad_messages));
        }
    }

    /// Does the only work that the month has left for a person, after which no alert may remain.
    async fn clear_dead_letters(&mut self) {
        self.production.operate(&[
            "dlq",
            "purge",
            STREAM,
            GROUP,
            "--all",
            "--reason",
            "the orders are invalid",
        ]);
        self.until("all alerts clear", async |month| {
            let remaining = format!(r#"{FIRING} or rsc_group_problem{{kind="DEAD_LETTERS"}}"#);
            month.prometheus.current(&remaining).await.is_empty()
        })
        .await;
    }

    /// Returns all alerts and errors of groups, and records those that no event justifies.
    async fn check_alerts(&mut self) -> Vec<Episode> {
        let query = format!("{FIRING} or {GROUP_ERRORS}");
        let mut episodes = self.prometheus.episodes(&query, self.started, now()).await;
        episodes.sort_by_key(|episode| episode.first);
        for episode in episodes.iter().filter(|episode| episode.name != DEAD_LETTER_ALERT) {
            let justifies = |event: Event| event.justifies().contains(&episode.name.as_str());
            let is_true = |time| self.events_at(time, PROMETHEUS_DELAY).any(justifies);
            if !(episode.first..=episode.last).all(is_true) {
                self.violations.push(format!("no event justifies {}", self.describe(episode)));
            }
        }
        match episodes.iter().find(|episode| episode.name == DEAD_LETTER_ALERT) {
            None => self.violations.push("no alert has reported the dead letter".to_owned()),
            Some(episode) if !self.has_started(Event::BadMessage, episode.first) => {
                self.violations.push(format!("no message had failed before {}", self.describe(episode)));
            }
            Some(_) => {}
        }
        episodes
    }

    /// Checks that each bad message had one attempt, and lets that count as its end for the order check.
    fn finish_bad_messages(&mut self) {
        for sequence in &self.bad_messages {
            let sessions = self.workers.ended.iter_mut().flat_map(|history| &mut history.sessions);
            let calls = sessions.flat_map(|session| &mut session.calls);
            let mut calls: Vec<&mut HandlerCall> = calls.filter(|call| call.sequence == *sequence).collect();
            match &mut calls[..] {
                [call] if call.outcome == Outcome::Failed => call.outcome = Outcome::Handled,
                calls => self.violations.push(format!("a bad message had the attempts {calls:?}")),
            }
        }
    }

    fn describe(&self, episode: &Episode) -> String {
        let Episode { name, first, last } = episode;
        format!("{name} from second {} to {}", first - self.started, last - self.started)
    }

    fn report(&self, findings: &Findings, ledger: &Ledger, episodes: &[Episode]) -> String {
        let mut text = format!("# Soak test\n\nResult: {} violations.\n\n", findings.violations.len());
        for violation in findings.violations.iter().take(MAX_SHOWN) {
            text += &format!("- `{violation}`\n");
        }
        let published = &ledger.published;
        let figures = [
            ("seconds", (now() - self.started).to_string()),
            ("messages", findings.messages.to_string()),
            ("MiB published, maxmemory", format!("{}, {}", ledger.payload_bytes >> 20, MAXMEMORY >> 20)),
            ("lost", findings.lost.to_string()),
            ("out of key order", (findings.reordered + findings.overtaking).to_string()),
            ("bad messages", self.bad_messages.len().to_string()),
            ("redelivered after a handler failure", findings.after_failure.to_string()),
            ("handled twice", findings.handled_again.to_string()),
            ("shard sessions, lost sessions", format!("{}, {}", findings.sessions, findings.losses)),
            (
                "publishes that failed, or had an unknown outcome",
                format!("{}, {}", published.count(Status::Failed), published.count(Status::Unknown)),
            ),
        ];
        text += "\n| | |\n| --- | ---: |\n";
        for (name, figure) in figures {
            text += &format!("| {name} | {figure} |\n");
        }
        text += "\n## Events\n\n";
        for (event, span) in &self.events {
            let (start, end) = (span.start() - self.started, span.end() - self.started);
            text += &format!("- {event:?} from second {start} to {end}\n");
        }
        text += "\n## Alerts, and errors of the group\n\n";
        for episode in episodes {
            text += &format!("- {}\n", self.describe(episode));
        }
        text + "\n## Resident memory and open files\n\n" + &self.timeline.text()
    }
}
