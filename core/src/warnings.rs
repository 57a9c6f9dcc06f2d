//! Consumers that do not do as they are told, and that only a person can stop (ADR 0030).
//!
//! A decision names [`Sign`]s and records nothing of them: one refused heartbeat is the ordinary end of a membership. [`Suspicions`] counts
//! them in an actor's memory. What goes on becomes a [`Warning`] in the record, so that every coordinator tells of it. No rule reads one.

use std::collections::BTreeMap;

use rsc_protocol::{HeartbeatRequest, Timestamp};
use serde::{Deserialize, Serialize};

use crate::group::Group;
use crate::ownership;
use crate::settings::{Settings, millis};
use crate::shards::ShardSet;
use crate::turn::{Transition, Turn};

/// Warnings in one record, at most: names are whatever a sender invents.
pub const MOST_WARNINGS: usize = 16;
/// Parties whose signs are counted, at most.
const MOST_SUSPICIONS: usize = 256;
/// Members that a sentence names as the other readers.
const MOST_NAMED: usize = 4;

/// What a consumer does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum WarningKind {
    /// It is told that it is fenced or unknown, keeps its epoch, and goes on reporting shards.
    Zombie,
    /// It is fenced, comes back, and reports again what is not its own.
    FencedAgain,
    /// Processes with one member id take each other's place.
    DuplicateId,
}

/// Something that a consumer has done again and again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Warning {
    /// What.
    pub kind: WarningKind,
    /// Who.
    pub member_id: String,
    /// The process that did it last, if it says which.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    /// What it reported, of the shards that are read.
    pub shards: ShardSet,
    /// The first time.
    pub since: Timestamp,
    /// The last time that is on record.
    pub last: Timestamp,
    /// How often, at least.
    pub times: u64,
}

/// One heartbeat that is worth a warning if more of its kind follow.
#[derive(Clone, Debug)]
pub struct Sign {
    once: Warning,
    /// The one that a zombie keeps; who comes back properly in between has another each time.
    epoch: Option<i64>,
}

/// For how long after the last sign it counts as going on, in milliseconds. Coming back and being fenced takes some heartbeats.
fn lifetime(settings: &Settings) -> i64 {
    millis(settings.member_lease_ttl_ms.max(settings.heartbeat_interval_ms.saturating_mul(4)))
}

impl Warning {
    /// When it is dropped unless it happens again.
    pub(crate) fn end(&self, settings: &Settings) -> Timestamp {
        self.last.plus(lifetime(settings))
    }

    fn is_like(&self, other: &Warning) -> bool {
        self.kind == other.kind && self.member_id == other.member_id
    }

    fn add(&mut self, later: Warning) {
        let times = self.times.saturating_add(later.times);
        *self =
            Warning { since: self.since.min(later.since), last: self.last.max(later.last), times, ..later };
    }

    /// For people: who does what, what it means for `group`, and what helps.
    #[must_use]
    pub fn message(&self, group: &Group) -> String {
        let Warning { member_id: id, since, last, times, .. } = self;
        let instance =
            self.instance_id.as_ref().map(|it| format!(" (instance id {it:?})")).unwrap_or_default();
        let remedy = format!("Neither waiting nor evicting it helps: end its process{instance}");
        let shards =
            if self.shards.is_empty() { "shards that there are not".to_owned() } else { self.shards.named() };
        match self.kind {
            WarningKind::Zombie => format!(
                "a process of {id:?} is no member any more and does not stop: it was told so {times} times from {since} to {last}, and \
                 still reports that it reads {shards}{}. {remedy}",
                self.other_readers(group)
            ),
            WarningKind::FencedAgain => format!(
                "member {id:?} was fenced {times} times since {since}, last at {last}: it comes back each time and reports again that it \
                 reads shards that are not its own. It may be reading {shards}{}. {remedy}. If it stops, others read its shards when its \
                 last lease is over",
                self.other_readers(group)
            ),
            WarningKind::DuplicateId => format!(
                "member id {id:?} is used by more than one process, or its process crashes and starts again and again: {times} joins from \
                 {since} to {last} found another process in its place{instance}. Whenever one replaces the other, its shards are on hold \
                 for up to a lease. Neither waiting nor evicting it helps: give each process a member id of its own, or look why it crashes"
            ),
        }
    }

    fn other_readers(&self, group: &Group) -> String {
        // The member of a zombie's name is another process.
        let others =
            group.live_members().filter(|(id, _)| self.kind == WarningKind::Zombie || **id != self.member_id);
        let mut shared = others.filter_map(|(id, member)| {
            let shards: ShardSet = member.held().filter(|shard| self.shards.contains(*shard)).collect();
            (!shards.is_empty()).then(|| format!("{} granted to {id:?}", shards.named_are()))
        });
        let named: Vec<String> = shared.by_ref().take(MOST_NAMED).collect();
        if named.is_empty() {
            return String::new();
        }
        let more = if shared.next().is_some() { ", and more to others" } else { "" };
        format!("; {}{more}: two may be reading there", named.join(", "))
    }
}

/// The signs that one actor has seen lately.
#[derive(Debug, Default)]
pub struct Suspicions {
    /// `times`: those that have not been handed on.
    seen: BTreeMap<(WarningKind, String, Option<i64>), Warning>,
    due: Vec<Warning>,
}

impl Suspicions {
    /// Counts the signs of a decision that has left `group`.
    pub fn count(&mut self, signs: Vec<Sign>, group: &Group, settings: &Settings) {
        let Some(now) = signs.first().map(|sign| sign.once.last) else { return };
        self.seen.retain(|_, seen| seen.end(settings) > now);
        for Sign { once, epoch } in signs {
            let party = (once.kind, once.member_id.clone(), epoch);
            if self.seen.len() >= MOST_SUSPICIONS && !self.seen.contains_key(&party) {
                continue;
            }
            let seen = self.seen.entry(party).or_insert_with(|| Warning { times: 0, ..once.clone() });
            seen.add(once);
            let is_due = match group.warnings.iter().find(|recorded| recorded.is_like(seen)) {
                // However often it happens, it costs a few writes in a lease.
                Some(recorded) => now.since(recorded.last) >= lifetime(settings) / 4,
                None if group.warnings.len() >= MOST_WARNINGS => false,
                None if seen.kind == WarningKind::FencedAgain => seen.times >= 2,
                // Less than that a lost answer, or one restart, explains.
                None => seen.times >= 3 && now.since(seen.since) >= millis(settings.heartbeat_interval_ms),
            };
            if is_due {
                self.due.push(seen.clone());
                seen.times = 0;
            }
        }
    }

    /// What is to be recorded by [`crate::Command::Warn`]. If that fails, further signs bring it up again.
    pub fn take_due(&mut self) -> Option<Vec<Warning>> {
        (!self.due.is_empty()).then(|| std::mem::take(&mut self.due))
    }
}

/// Notes what `request` is a sign of.
pub(crate) fn sign(turn: &mut Turn<'_>, kind: WarningKind, request: &HeartbeatRequest) {
    let read_set = turn.group.read_set();
    let shards: ShardSet =
        ownership::claims(request).iter().filter(|shard| read_set.contains(*shard)).collect();
    let epoch = (kind == WarningKind::Zombie).then_some(request.member_epoch);
    if epoch.is_some() && shards.is_empty() {
        return;
    }
    let (member_id, instance_id) = (request.member_id.clone(), request.instance_id.clone());
    let once = Warning { kind, member_id, instance_id, shards, since: turn.now, last: turn.now, times: 1 };
    turn.signs.push(Sign { once, epoch });
}

/// Records warnings; the history tells of each when it begins. No epoch and no version moves.
pub(crate) fn record(turn: &mut Turn<'_>, warnings: &[Warning]) {
    for warning in warnings {
        let recorded = &mut turn.group.warnings;
        if let Some(known) = recorded.iter_mut().find(|known| known.is_like(warning)) {
            known.add(warning.clone());
        } else if recorded.len() < MOST_WARNINGS {
            recorded.push(warning.clone());
            let (member_id, message) = (warning.member_id.clone(), warning.message(&turn.group));
            turn.note(Transition::Warning { member_id, kind: warning.kind, message });
        } else {
            continue;
        }
        turn.structural = true;
    }
}

/// Drops those of whom there has been no sign for long enough.
pub(crate) fn drop_ended(turn: &mut Turn<'_>) {
    let before = turn.group.warnings.len();
    turn.group.warnings.retain(|warning| warning.end(&turn.context.settings) > turn.now);
    turn.structural |= turn.group.warnings.len() != before;
}

/// A zombie that joins has stopped (protocol 4.3).
pub(crate) fn drop_for_join(turn: &mut Turn<'_>, request: &HeartbeatRequest) {
    turn.group.warnings.retain(|it| {
        it.kind != WarningKind::Zombie
            || it.member_id != request.member_id
            || it.instance_id != request.instance_id
    });
}
