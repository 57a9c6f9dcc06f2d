//! Describes a master's replicas to a coordinator's clients and operators.

use std::sync::Arc;
use std::time::Duration;

use redis::Cmd;
use rsc_protocol::replicas::{ReplicaRisk, ReplicatedMaster};
use tokio::time::Instant;

use super::{Reason, ReplicaWatch, State};
use crate::connection::distance;
use crate::connection::in_sync::ReplicaSet;
use crate::connection::master_info::MasterInfo;
use crate::connection::reconnect::Connection;

/// How long health reports that writes were lost.
const LOST_WRITES_NOTICE: Duration = Duration::from_hours(1);

impl State {
    /// Compares a coordinator's master, which has just sent `info`, with its predecessor.
    pub(super) fn look_for_lost_writes(&mut self, info: &MasterInfo<'_>, connection: &Connection) {
        let Some(Reason::Discovery { minimum }) = self.reason else { return };
        let Some(replicas) = self.in_sync.replicas().filter(|_| !self.in_sync.is_unverified()) else {
            return;
        };
        let of_minimum =
            if minimum == 0 { info.offset } else { info.offset_confirmed_by(minimum).unwrap_or(0) };
        let offset = replicas.confirmed_offset(info.offset).min(of_minimum);
        let now = Instant::now();
        if connection.dialer().confirmed_offsets.lock().record(info, offset, now) {
            tracing::warn!(master = %connection.target(), "redis has lost confirmed writes");
            self.lost_writes_at = Some(now);
        }
    }

    /// Returns why the replicas protect writes less than they seem to, or slow them down.
    fn risks(&self) -> Vec<ReplicaRisk> {
        if self.is_info_denied {
            return vec![ReplicaRisk::Denied { command: "INFO" }];
        }
        if self.wait_denied_at.is_some() {
            return vec![ReplicaRisk::Denied { command: "WAIT" }];
        }
        let Some(replicas) = self.in_sync.replicas() else { return Vec::new() };
        let slow_replicas = replicas.too_slow();
        let mut risks = Vec::new();
        if self.in_sync.is_unverified() {
            risks.push(ReplicaRisk::Unverified);
        } else if replicas.lacks_offsets() && !slow_replicas.is_empty() {
            risks.push(ReplicaRisk::NeverConfirmed);
        } else if self.in_sync.has_lost_replicas() {
            risks.push(ReplicaRisk::NoReplica { slow_replicas });
        } else if !slow_replicas.is_empty() {
            risks.push(ReplicaRisk::TooSlow { slow_replicas });
        }
        let chosen = replicas.chosen();
        let members = replicas.member_addresses();
        for (address, delay) in &self.distant_replicas {
            if members.contains(address) && !chosen.contains(address) {
                risks.push(ReplicaRisk::Distant { address: address.clone(), delay: *delay });
            }
        }
        risks.extend(chosen.into_iter().map(|address| ReplicaRisk::Chosen { address }));
        risks
    }
}

impl ReplicaWatch {
    /// Describes the master, which owns `slot`, for clients. `None` if they need not watch it.
    pub(crate) fn announcement(&self, slot: u16) -> Option<ReplicatedMaster> {
        self.is_announced().then(|| self.state.lock().in_sync.announcement(slot, Instant::now()))
    }

    /// Returns whether there is an [`Self::announcement`].
    pub(crate) fn is_announced(&self) -> bool {
        let state = self.state.lock();
        !state.has_asked_master() || state.is_replicated()
    }

    /// Returns whether writes were protected once, and are not now.
    pub(crate) fn has_lost_replicas(&self) -> bool {
        self.state.lock().in_sync.has_lost_replicas()
    }

    /// Returns what an operator should know about the master's replicas.
    pub(crate) fn risks(&self) -> Vec<ReplicaRisk> {
        let state = self.state.lock();
        let mut risks = state.risks();
        if state.lost_writes_at.is_some_and(|at| at.elapsed() < LOST_WRITES_NOTICE) {
            risks.push(ReplicaRisk::LostWrites);
        }
        risks
    }

    /// Finds the members that have made a `write` take `duration`, by repeating it on `connection`.
    pub(crate) async fn explain_duration(
        &self,
        duration: Duration,
        write: &Cmd,
        connection: &Arc<Connection>,
        deadline: Instant,
    ) {
        let (members, outsiders) = {
            let state = self.state.lock();
            let replicas = state.in_sync.replicas().filter(|_| duration >= distance::DISTANT);
            (replicas.map(ReplicaSet::member_addresses).unwrap_or_default(), state.outsiders())
        };
        let listed = members.len() + outsiders;
        let distant_replicas = distance::measure(connection, write, members, listed, deadline).await;
        self.state.lock().distant_replicas = distant_replicas;
    }
}
