//! Applies per-group timing, pauses and seeks (protocol: "Group controls").

use rsc_protocol::controls::Controls;
use rsc_protocol::{ShardSet, Timestamp};

use super::error::{CommandError, ControlError};
use super::event::Transition;
use super::txn::GroupTxn;
use super::{longest_lease, ordering};
use crate::config::Settings;
use crate::model::controls::{ControlChange, pause_ends, retain_paused_shards};
use crate::model::group::Group;

impl ControlChange {
    /// Returns the controls of `group` after this change. Repeating a change has no further effect.
    ///
    /// # Errors
    /// The reason why the group rejects the change.
    pub fn preview(
        &self,
        group: &Group,
        defaults: &Settings,
        now: Timestamp,
    ) -> Result<Controls, CommandError> {
        let mut controls = group.controls.clone();
        match self.apply_to(&mut controls, group, defaults, now) {
            Ok(()) => Ok(controls),
            Err(cause) => Err(CommandError::Control { group: group.key.clone(), cause }),
        }
    }

    fn apply_to(
        &self,
        controls: &mut Controls,
        group: &Group,
        defaults: &Settings,
        now: Timestamp,
    ) -> Result<(), ControlError> {
        if group.is_correcting() {
            return Err(ControlError::Correcting);
        }
        match self {
            Self::Timing { lease_ms, rebalance_timeout_ms, reset } => {
                if *reset {
                    controls.member_lease_ttl_ms = None;
                    controls.rebalance_timeout_ms = None;
                }
                controls.member_lease_ttl_ms = lease_ms.or(controls.member_lease_ttl_ms);
                controls.rebalance_timeout_ms = rebalance_timeout_ms.or(controls.rebalance_timeout_ms);
                check_timing(controls, defaults)?;
            }
            Self::Pause(pause) if controls.pauses.contains(pause) => {}
            Self::Pause(pause) => {
                match &pause.shards {
                    Some(shards) => {
                        check_shards(group, shards)?;
                        retain_paused_shards(controls, |shard| !shards.contains(shard));
                    }
                    None => controls.pauses.retain(|other| other.shards.is_some()),
                }
                controls.pauses.push(pause.clone());
            }
            Self::Resume(None) => controls.pauses.clear(),
            Self::Resume(Some(shards)) => {
                check_shards(group, shards)?;
                retain_paused_shards(controls, |shard| !shards.contains(shard));
                for pause in controls.pauses.iter_mut().filter(|pause| pause.shards.is_none()) {
                    pause.resumed.extend(shards.iter());
                }
                // A pause of the whole group ends once all of its shards have been resumed.
                let read_set = group.read_set();
                controls.pauses.retain(|pause| {
                    pause.shards.is_some() || read_set.iter().any(|shard| pause.covers(shard))
                });
            }
            Self::StartSeek(seek) => match &controls.seek {
                Some(running) if running.seek_id == seek.seek_id => {}
                Some(running) if running.moved_at.is_some() => return Err(ControlError::SeekEnding),
                Some(_) => return Err(ControlError::SeekRunning),
                None => {
                    check_seekable(group, &seek.shards())?;
                    controls.seek = Some(seek.clone());
                }
            },
            Self::CancelSeek => {
                let seek = controls.seek.as_mut().ok_or(ControlError::NoSeek)?;
                seek.cancelled |= seek.moved_at.is_none();
                seek.moved_at.get_or_insert(now);
            }
            Self::CursorsMoved(id) => {
                if let Some(seek) = controls.seek.as_mut().filter(|seek| seek.seek_id == *id) {
                    seek.moved_at.get_or_insert(now);
                }
            }
            Self::FinishSeek(seek) => {
                // The whole seek must match. After lost writes, the stored one may have a later
                // `moved_at`, and its cursor moves may still be under way.
                if controls.seek.as_ref() == Some(seek) && seek.moved_at.is_some() {
                    controls.seek = None;
                }
            }
        }
        Ok(())
    }

    fn describe(&self, settings: &Settings) -> String {
        match self {
            Self::Timing { .. } => format!(
                "the lease is now {} ms and the rebalance timeout {} ms",
                settings.member_lease_ttl_ms, settings.rebalance_timeout_ms
            ),
            Self::Pause(pause) => pause.to_string(),
            Self::Resume(None) => "resumed all shards".to_owned(),
            Self::Resume(Some(shards)) => format!("resumed {}", shards.describe()),
            Self::StartSeek(seek) => format!("started a seek of {} to {}", seek.shards().describe(), seek.to),
            Self::CancelSeek => "cancelled the seek".to_owned(),
            Self::CursorsMoved(_) => "moved the cursors".to_owned(),
            Self::FinishSeek(_) => "the seek ended".to_owned(),
        }
    }
}

/// Checks that a group's own rebalance timeout is at least its lease.
///
/// # Errors
/// [`ControlError::TimeoutBelowLease`].
pub fn check_timing(controls: &Controls, defaults: &Settings) -> Result<(), ControlError> {
    let lease_ms = controls.member_lease_ttl_ms.unwrap_or(defaults.member_lease_ttl_ms);
    match controls.rebalance_timeout_ms {
        Some(timeout_ms) if timeout_ms < lease_ms => {
            Err(ControlError::TimeoutBelowLease { timeout_ms, lease_ms })
        }
        _ => Ok(()),
    }
}

fn check_shards(group: &Group, shards: &ShardSet) -> Result<(), ControlError> {
    let unknown = shards.minus(&group.read_set().to_set());
    if unknown.is_empty() { Ok(()) } else { Err(ControlError::UnknownShards(unknown)) }
}

fn check_seekable(group: &Group, shards: &ShardSet) -> Result<(), ControlError> {
    // The shards may include removed ones, which are replayed. The caller checks that they exist.
    let deleted: ShardSet =
        group.shards_being_deleted().iter().filter(|shard| shards.contains(*shard)).collect();
    if deleted.is_empty() { Ok(()) } else { Err(ControlError::ShardsBeingDeleted(deleted)) }
}

/// Applies `change` to the group, together with its effects on ordering and on the members.
pub(crate) fn apply(txn: &mut GroupTxn<'_>, change: &ControlChange) -> Result<(), CommandError> {
    let controls = change.preview(&txn.group, txn.defaults, txn.now)?;
    if controls == txn.group.controls {
        return Ok(());
    }
    let settings = txn.defaults.with_controls(&controls);
    replace(txn, controls, change.describe(&settings));
    match change {
        ControlChange::StartSeek(seek) => ordering::replay(txn, &seek.shards()),
        ControlChange::FinishSeek(seek) => ordering::finish_seek(txn, &seek.shards()),
        _ => {}
    }
    if matches!(change, ControlChange::Timing { .. }) {
        // Leases and rebalance deadlines that members already know stay as they are.
        longest_lease::raise(txn, settings.member_lease_ttl_ms);
        for member in txn.group.members.values_mut().filter(|member| member.is_live()) {
            member.rebalance_timeout_ms = settings
                .member_rebalance_timeout_ms(&txn.group.controls, member.requested_rebalance_timeout_ms);
        }
    }
    Ok(())
}

/// Ends pauses whose time is up, and those of removed shards, which a scale-out must not inherit.
pub(crate) fn end_pauses(txn: &mut GroupTxn<'_>) {
    let group = &txn.group;
    let now = txn.now;
    let is_removed = |shard| group.active_resharding_id.is_none() && !group.read_set().contains(shard);
    let mut last_shards = group.controls.pauses.iter().filter_map(|pause| pause.shards.as_ref()?.last());
    if pause_ends(&group.controls).any(|until| until <= now) || last_shards.any(is_removed) {
        let mut controls = group.controls.clone();
        controls.pauses.retain(|pause| pause.until.is_none_or(|until| until > now));
        retain_paused_shards(&mut controls, |shard| !is_removed(shard));
        replace(txn, controls, "a pause ended".to_owned());
    }
}

/// Ends the pauses of `shards`, which a migration has retired before another one replaces it.
pub(crate) fn end_pauses_of(txn: &mut GroupTxn<'_>, shards: &ShardSet) {
    let mut controls = txn.group.controls.clone();
    retain_paused_shards(&mut controls, |shard| !shards.contains(shard));
    if controls != txn.group.controls {
        replace(txn, controls, "a pause ended".to_owned());
    }
}

/// Stores `controls`, and reassigns the shards if that pauses or resumes any.
fn replace(txn: &mut GroupTxn<'_>, controls: Controls, message: String) {
    let paused = txn.group.paused_shards();
    txn.group.controls = controls;
    txn.bump_version();
    if txn.group.paused_shards() != paused {
        txn.change_read_set();
    }
    txn.emit(Transition::ControlsChanged { message });
}
