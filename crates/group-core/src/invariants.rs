//! Checks for the invariants in `docs/internals/invariants.md`, used by tests and at runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use rsc_protocol::{Epoch, ShardSet, StoreRevision, Timestamp};

use crate::codec::write::Write;
use crate::model::group::Group;
use crate::model::member::Member;
use crate::model::member_map::{Targets, with_targets};
use crate::model::migration::Migration;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's id in `docs/internals/invariants.md`.
    pub invariant: &'static str,
    /// A description of the violation.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.invariant, self.detail)
    }
}

/// Validates consecutive writes of one group incrementally. Replace it after reloading the group.
#[derive(Debug, Default)]
pub struct Validator {
    /// `storeRevision` of the last group that was checked, if it was valid.
    valid_revision: Option<StoreRevision>,
}

impl Validator {
    /// Validates `group`, the result of applying `write` to `before`.
    pub fn check(&mut self, before: &Group, group: &Group, write: &Write) -> Vec<Violation> {
        let was_valid = self.valid_revision == Some(before.store_revision);
        let violations = if was_valid { group.validate_write(before, write) } else { group.validate() };
        self.valid_revision = violations.is_empty().then_some(group.store_revision);
        violations
    }
}

struct Findings(Vec<Violation>);

impl Findings {
    fn require(&mut self, condition: bool, invariant: &'static str, detail: impl FnOnce() -> String) {
        if !condition {
            self.0.push(Violation { invariant, detail: detail() });
        }
    }
}

impl Group {
    /// Returns all violations in this state.
    #[must_use]
    pub fn validate(&self) -> Vec<Violation> {
        let mut findings = Findings(Vec::new());
        self.validate_owners(&mut findings);
        self.validate_targets(&mut findings);
        self.validate_members(with_targets(self.members.iter(), &self.targets), &mut findings);
        self.validate_group_fields(findings)
    }

    /// Like [`Group::validate`], but skips members that `write` cannot affect. `before` must be
    /// valid.
    #[must_use]
    pub fn validate_write(&self, before: &Group, write: &Write) -> Vec<Violation> {
        let is_local_change = |id: &String| {
            before.members.get(id).zip(self.members.get(id)).is_some_and(|(former, member)| {
                former.is_live() == member.is_live()
                    && former.state.is_assignable() == member.state.is_assignable()
                    && before.targets.get(id) == self.targets.get(id)
                    && member.iter_ownership().all(|shard| former.owns(shard))
            })
        };
        let is_same_group = (self.shard_count, &self.active_resharding_id, &self.migrations)
            == (before.shard_count, &before.active_resharding_id, &before.migrations)
            && self.controls == before.controls
            && self.group_epoch >= before.group_epoch
            && self.metadata_version >= before.metadata_version;
        let changed = write.changed_members().filter(|ids| is_same_group && ids.clone().all(is_local_change));
        let Some(changed) = changed else { return self.validate() };
        let written: BTreeSet<&String> = changed.chain(write.leases.iter().map(|(id, _)| id)).collect();
        let members =
            written.into_iter().filter_map(|id| Some((id, self.members.get(id)?, self.targets.get(id))));
        let mut findings = Findings(Vec::new());
        self.validate_members(members, &mut findings);
        self.validate_group_fields(findings)
    }

    fn validate_group_fields(&self, mut findings: Findings) -> Vec<Violation> {
        self.validate_migrations(&mut findings);
        findings.require(self.assignment_epoch <= self.group_epoch, "epoch-order", || {
            format!("assignment epoch {} > group epoch {}", self.assignment_epoch, self.group_epoch)
        });
        findings.0
    }

    fn validate_owners(&self, findings: &mut Findings) {
        // Runs after every metadata change; a vector avoids the lookups of a map.
        let mut owners: Vec<Option<&str>> = vec![None; self.read_set().end()];
        let mut beyond: BTreeMap<u32, &str> = BTreeMap::new();
        for (id, member) in self.live_members() {
            for shard in member.iter_ownership() {
                let slot = usize::try_from(shard).ok().and_then(|shard| owners.get_mut(shard));
                let other = match slot {
                    Some(owner) => owner.replace(id),
                    None => beyond.insert(shard, id),
                };
                if let Some(other) = other.filter(|other| !std::ptr::eq(*other, id.as_str())) {
                    findings.require(false, "one-holder", || format!("shard {shard}: {other} and {id}"));
                }
            }
        }
    }

    fn validate_targets(&self, findings: &mut Findings) {
        if !self.has_valid_targets() {
            self.report_invalid_targets(findings);
        }
        // While a rebalance is postponed, the members that wait for it have no target.
        let is_postponed = self.assignment_epoch < self.group_epoch;
        let sizes = || self.targets.values().map(ShardSet::len).filter(|size| *size > 0 || !is_postponed);
        let spread = sizes().max().unwrap_or(0) - sizes().min().unwrap_or(0);
        findings.require(spread <= 1, "balanced-target", || format!("target sizes differ by {spread}"));
    }

    fn report_invalid_targets(&self, findings: &mut Findings) {
        let assignable: Vec<&String> = self
            .members
            .iter()
            .filter(|(_, member)| member.state.is_assignable())
            .map(|(id, _)| id)
            .collect();
        findings.require(self.targets.keys().collect::<Vec<_>>() == assignable, "legal-target", || {
            let without = assignable.iter().filter(|id| !self.targets.contains_key(**id));
            let unassignable = self.targets.keys().filter(|id| !assignable.contains(id));
            format!(
                "assignable members without a target: {}; targets of members that are not assignable: {}",
                listed(without),
                listed(unassignable)
            )
        });
        if assignable.is_empty() {
            return;
        }
        let mut assigned: Vec<u32> = self.targets.values().flat_map(ShardSet::iter).collect();
        assigned.sort_unstable();
        let read: Vec<u32> = self.assignable_shards().iter().collect();
        findings.require(assigned == read, "legal-target", || {
            let twice: BTreeSet<u32> =
                assigned.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect();
            let unassigned = read.iter().filter(|shard| assigned.binary_search(shard).is_err());
            let unread: BTreeSet<&u32> =
                assigned.iter().filter(|shard| read.binary_search(shard).is_err()).collect();
            format!(
                "unassigned shards: {}; assigned more than once: {}; assigned outside the read set: {}",
                listed(unassigned),
                listed(twice),
                listed(unread)
            )
        });
    }

    fn validate_migrations(&self, findings: &mut Findings) {
        let running: Vec<&str> = self
            .migrations
            .values()
            .filter(|migration| !migration.state.is_terminal())
            .map(|migration| migration.resharding_id.as_str())
            .collect();
        let active: Vec<&str> = self.active_resharding_id.as_deref().into_iter().collect();
        findings.require(running == active, "one-migration", || {
            format!("unfinished migrations: {}; active migration: {}", listed(&running), listed(&active))
        });
        for migration in self.migrations.values() {
            let id = &migration.resharding_id;
            let draining = migration.draining();
            let both = draining.iter().find(|shard| migration.retired.contains(*shard));
            findings.require(both.is_none(), "drained-or-read", || {
                format!("{id}: shard {} is both retired and draining", listed(both))
            });
            let is_over = migration.state.is_terminal();
            findings.require(!is_over || draining.is_empty(), "drained-or-read", || {
                format!("{id} is finished but has draining shards: {}", listed(draining.iter()))
            });
            let routed = migration.removed().iter().find(|shard| *shard < self.shard_count);
            findings.require(is_over || routed.is_none(), "drained-or-read", || {
                format!("{id}: producers route to shard {}, which is being removed", listed(routed))
            });
        }
    }

    fn validate_members<'g>(
        &self,
        members: impl Iterator<Item = (&'g String, &'g Member, Option<&'g ShardSet>)>,
        findings: &mut Findings,
    ) {
        for (id, member, target) in members {
            let lease = &member.lease;
            findings.require(
                lease.confirmed_member_epoch <= lease.member_epoch && lease.member_epoch <= self.group_epoch,
                "epoch-order",
                || {
                    format!(
                        "{id}: confirmed {} ≤ member {} ≤ group {} does not hold",
                        lease.confirmed_member_epoch, lease.member_epoch, self.group_epoch
                    )
                },
            );
            for (shard, grant) in &member.granted {
                findings.require(
                    grant.metadata_version <= self.metadata_version,
                    "grant-not-from-the-future",
                    || format!("{id}, shard {shard}: {} > {}", grant.metadata_version, self.metadata_version),
                );
            }
            findings.require(member.is_live() || member.owns_nothing(), "terminal-holds-nothing", || {
                format!("{id} is terminated but owns shards: {}", listed(member.ownership().iter()))
            });
            let beyond = member.is_live() && member.owns_beyond_target(target);
            findings.require(
                beyond == member.rebalance_deadline_at.is_some(),
                "drain-clock",
                || match member.rebalance_deadline_at {
                    None => format!("{id} has shards to release but no rebalance deadline"),
                    Some(deadline) => {
                        format!("{id} has no shards to release but a rebalance deadline: {deadline}")
                    }
                },
            );
            let accepted_is_superseded = member
                .superseded
                .iter()
                .any(|former| Some(&former.instance_id) == member.instance_id.as_ref());
            findings.require(!accepted_is_superseded, "accepted-not-superseded", || id.clone());
        }
    }
}

/// Formats a comma-separated list, truncated after ten items.
fn listed<T: fmt::Display>(items: impl IntoIterator<Item = T>) -> String {
    const SHOWN: usize = 10;
    let mut items = items.into_iter();
    let shown: Vec<String> = items.by_ref().take(SHOWN).map(|item| item.to_string()).collect();
    match (shown.is_empty(), items.count()) {
        (true, _) => "none".to_owned(),
        (false, 0) => shown.join(", "),
        (false, more) => format!("{} and {more} more", shown.join(", ")),
    }
}

/// Returns all violations in the transition from `before` to `after` at Redis time `now`.
#[must_use]
pub fn validate_transition(before: &Group, after: &Group, now: Timestamp) -> Vec<Violation> {
    let mut findings = Findings(Vec::new());
    findings.require(after.metadata_version >= before.metadata_version, "version-monotonic", || {
        format!("{} after {}", after.metadata_version, before.metadata_version)
    });
    findings.require(
        after.group_epoch >= before.group_epoch && after.assignment_epoch >= before.assignment_epoch,
        "epoch-monotonic",
        || format!("group {} after {}", after.group_epoch, before.group_epoch),
    );
    for (shard, token) in BTreeMap::from_iter(&before.fencing_tokens) {
        findings.require(after.fencing_tokens.get(shard) >= Some(token), "fencing-monotonic", || {
            format!("shard {shard}: {} after {token}", listed(after.fencing_tokens.get(shard)))
        });
    }
    for (id, member) in &before.members {
        let Some(later) = after.members.get(id) else {
            continue;
        };
        findings.require(later.lease.member_epoch >= member.lease.member_epoch, "epoch-monotonic", || {
            format!("{id}: {} after {}", later.lease.member_epoch, member.lease.member_epoch)
        });
        let lease = later.lease.member_lease_expires_at;
        let lease_before = member.lease.member_lease_expires_at;
        findings.require(
            lease >= lease_before || after.clock_resets != before.clock_resets,
            "lease-monotonic",
            || format!("{id}: {lease} after {lease_before}"),
        );
    }
    validate_grants(before, after, now.max(after.updated_at), &mut findings);
    if after.metadata_version == before.metadata_version {
        findings.require(observable(before) == observable(after), "observable-moves-version", || {
            format!("observable state changed within version {}", after.metadata_version)
        });
        findings.require(before.metadata_token == after.metadata_token, "observable-moves-version", || {
            "the token changed without the version".to_owned()
        });
    }
    findings.0
}

/// Checks that no shard on hold was newly granted.
fn validate_grants(before: &Group, after: &Group, now: Timestamp, findings: &mut Findings) {
    for (id, member) in after.live_members() {
        for (shard, grant) in &member.granted {
            let owned_before = before.members.get(id).is_some_and(|former| {
                let same_incarnation = former.join_metadata_version == member.join_metadata_version;
                // Reissuing a revoked grant counts as a new grant.
                let regranted = former
                    .granted
                    .get(shard)
                    .is_some_and(|old| old.metadata_version != grant.metadata_version);
                same_incarnation && former.is_live() && former.owns(*shard) && !regranted
            });
            findings.require(owned_before || !after.is_on_hold(*shard, now), "hold-blocks-grant", || {
                format!("{id} was granted shard {shard}, which is under a shard hold")
            });
        }
    }
}

type Observable<'g> =
    ((Epoch, Epoch, u32), &'g Targets, Vec<(&'g String, bool, ShardSet)>, &'g BTreeMap<String, Migration>);

/// Returns the client-visible state, which must not change without a new metadata version.
fn observable(group: &Group) -> Observable<'_> {
    let members = group
        .live_members()
        .map(|(id, member)| {
            (id, member.state.is_assignable(), member.granted.keys().copied().collect::<ShardSet>())
        })
        .collect();
    let numbers = (group.group_epoch, group.assignment_epoch, group.shard_count);
    (numbers, &group.targets, members, &group.migrations)
}
