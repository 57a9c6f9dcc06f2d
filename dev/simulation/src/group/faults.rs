//! Fault injection for the group world.

use std::rc::Rc;

use rsc_group_core::{Command, ControlChange};

use super::single_reader::{ClockJump, WriteLoss};
use super::world::{Event, MEMBERS, World};
use crate::common::actor::ActorWorld;
use crate::common::consumer::ClientKind;
use crate::common::redis::Snapshot;

#[derive(Clone, Copy, Debug)]
enum Disruption {
    MemberStarts,
    MemberLeaves,
    MemberPartitioned,
    MemberCrashes,
    MemberRestarts,
    MemberReplaced,
    MemberPauses,
    SecondProcess,
    MemberEvicted,
    CoordinatorCrashes,
    CoordinatorPauses,
    RollBack,
    OldBackupRestored,
    KeyLost,
    LeaseDamaged,
    JumpForward,
    SmallJump,
    JumpBackward,
}

impl World {
    /// Injects a random fault and schedules the next one.
    pub(crate) fn disrupt(&mut self) {
        if !self.faults_enabled {
            return;
        }
        let faults = self.plan.faults;
        let when = |is_on: bool, weight: u32| if is_on { weight } else { 0 };
        let choices = [
            (4, Disruption::MemberStarts),
            (3, Disruption::MemberLeaves),
            (when(faults.network(), 3), Disruption::MemberPartitioned),
            (when(faults.crash(), 2), Disruption::MemberCrashes),
            (when(faults.crash(), 5), Disruption::MemberRestarts),
            (when(faults.crash(), 3), Disruption::MemberReplaced),
            (when(faults.crash(), 3), Disruption::MemberPauses),
            (when(faults.crash(), 3), Disruption::SecondProcess),
            (when(faults.crash(), 3), Disruption::CoordinatorCrashes),
            (when(faults.crash(), 3), Disruption::CoordinatorPauses),
            (when(self.loses_writes, 9), Disruption::RollBack),
            (when(self.loses_writes, 1), Disruption::OldBackupRestored),
            (when(self.loses_writes, 2), Disruption::KeyLost),
            (when(self.damages_leases, 12), Disruption::LeaseDamaged),
            (when(faults.rollback(), 1), Disruption::JumpForward),
            (when(faults.rollback(), 4), Disruption::SmallJump),
            (when(faults.rollback(), 2), Disruption::JumpBackward),
            (when(faults.evictions(), 9), Disruption::MemberEvicted),
        ];
        if let Some(disruption) = self.rng.weighted(&choices) {
            self.inject(disruption);
        }
        if self.timing.longest_lease > self.timing.lease && self.plan.seed % 3 == 2 {
            self.change_group_lease();
        }
        let pause = self.rng.between(1, self.timing.longest_lease);
        self.schedule(self.now + pause, Event::Disrupt);
    }

    /// Gives the group one of the run's two leases, or returns it to each coordinator's own.
    fn change_group_lease(&mut self) {
        let leases = [None, Some(self.timing.lease), Some(self.timing.longest_lease)];
        let lease_ms = leases[self.rng.below(leases.len())].map(i64::unsigned_abs);
        let coordinator = self.rng.below(self.coordinators.len());
        self.log(|_| format!("an operator sets the lease to {lease_ms:?} through coordinator {coordinator}"));
        let change = ControlChange::Timing { lease_ms, rebalance_timeout_ms: None, reset: true };
        self.submit(self.actor_id(coordinator), None, Command::Control(Box::new(change)));
    }

    fn random_process(&mut self) -> Option<usize> {
        let running: Vec<usize> =
            (0..self.processes.len()).filter(|index| !self.processes[*index].is_stopped()).collect();
        if running.is_empty() { None } else { Some(running[self.rng.below(running.len())]) }
    }

    fn inject(&mut self, disruption: Disruption) {
        match disruption {
            Disruption::MemberStarts => {
                self.start_missing_member();
            }
            Disruption::SecondProcess => {
                let running = self.processes.iter().filter(|process| !process.is_stopped()).count();
                if running < 6 {
                    let member = self.rng.below(MEMBERS.len());
                    let kind = self.random_kind();
                    self.schedule(self.now, Event::StartProcess { member, kind });
                }
            }
            Disruption::CoordinatorCrashes => {
                let index = self.rng.below(self.coordinators.len());
                if self.coordinators[index].is_alive() {
                    self.log(|_| format!("coordinator {index} crashes"));
                    self.crash_coordinator(index);
                }
            }
            Disruption::CoordinatorPauses => {
                let index = self.rng.below(self.coordinators.len());
                let length = self.rng.between(1, 2 * self.timing.lease);
                self.log(|_| format!("coordinator {index} pauses for {length}"));
                self.pause_coordinator(index, length);
            }
            Disruption::RollBack => self.roll_back(),
            Disruption::OldBackupRestored | Disruption::KeyLost => {
                self.lose_key(matches!(disruption, Disruption::OldBackupRestored))
            }
            Disruption::JumpForward | Disruption::JumpBackward | Disruption::SmallJump => {
                self.jump(disruption)
            }
            _ => {
                if let Some(index) = self.random_process() {
                    self.inject_into_process(index, disruption);
                }
            }
        }
    }

    fn inject_into_process(&mut self, index: usize, disruption: Disruption) {
        let at = self.now;
        match disruption {
            Disruption::MemberEvicted => {
                let coordinator = self.rng.below(self.coordinators.len());
                let id = self.processes[index].member;
                self.log(|_| format!("an operator evicts {id} through coordinator {coordinator}"));
                self.submit(self.actor_id(coordinator), None, Command::Evict { member_id: id.to_owned() });
            }
            Disruption::LeaseDamaged => self.damage_lease(index),
            Disruption::MemberLeaves => {
                self.log(|_| format!("process {index} starts leaving"));
                self.processes[index].is_leaving = true;
                let effects = self.processes[index].leave(at);
                self.apply_effects(index, effects);
            }
            Disruption::MemberReplaced => {
                // A rolling update: the successor joins while its predecessor still drains.
                let id = self.processes[index].member;
                let member = MEMBERS.iter().position(|one| *one == id).unwrap_or(0);
                let kind = if self.rng.chance(0.7) { self.processes[index].kind } else { self.random_kind() };
                let delay = self.rng.between(0, 2 * self.timing.heartbeat);
                self.schedule(at + delay, Event::StartProcess { member, kind });
                self.inject_into_process(index, Disruption::MemberLeaves);
            }
            Disruption::MemberPartitioned => {
                let length = self.rng.between(1, 3 * self.timing.lease);
                self.log(|_| format!("process {index} is partitioned for {length}"));
                self.processes[index].partitioned_until = at + length;
            }
            Disruption::MemberPauses => {
                let length = self.rng.between(1, 3 * self.timing.lease);
                self.log(|_| format!("process {index} pauses for {length}"));
                let process = &mut self.processes[index];
                process.paused_until = process.paused_until.max(at + length);
            }
            Disruption::MemberCrashes | Disruption::MemberRestarts => {
                self.log(|_| format!("process {index} crashes"));
                self.processes[index].alive = false;
                self.send_will(index);
                if matches!(disruption, Disruption::MemberRestarts) {
                    let id = self.processes[index].member;
                    let member = MEMBERS.iter().position(|one| *one == id).unwrap_or(0);
                    // Most restarts are the same program; some are an upgrade.
                    let kind =
                        if self.rng.chance(0.7) { self.processes[index].kind } else { self.random_kind() };
                    let delay = self.rng.between(0, self.timing.lease);
                    self.schedule(at + delay, Event::StartProcess { member, kind });
                }
            }
            _ => {}
        }
    }

    /// Starts a member that has no running process. Returns `false` if there is none.
    fn start_missing_member(&mut self) -> bool {
        let missing: Vec<usize> = (0..MEMBERS.len())
            .filter(|member| {
                !self
                    .processes
                    .iter()
                    .any(|process| process.member == MEMBERS[*member] && !process.is_stopped())
            })
            .collect();
        if !missing.is_empty() {
            let member = missing[self.rng.below(missing.len())];
            let kind = self.random_kind();
            self.schedule(self.now, Event::StartProcess { member, kind });
        }
        !missing.is_empty()
    }

    fn damage_lease(&mut self, process: usize) {
        let member = self.processes[process].member;
        let value = [None, Some("not JSON"), Some("{}")][self.rng.below(3)];
        self.log(|_| format!("REDIS DAMAGES the lease of {member}: {value:?}"));
        self.redis.damage_lease(member, value);
        // The member's next heartbeat would repair the field, and a warm cache hides the damage.
        if self.rng.chance(0.5) {
            self.inject_into_process(process, Disruption::MemberPartitioned);
        }
        if self.rng.chance(0.3) {
            self.crash_first_coordinator();
        }
    }

    fn roll_back(&mut self) {
        let writes = if self.rng.chance(0.7) { self.rng.between(1, 9) } else { self.rng.between(1, 60) };
        let writes = usize::try_from(writes).unwrap_or(1);
        if let Some(lost) = self.redis.roll_back(writes) {
            self.log(|world| {
                let stored = world.redis.stored.as_ref().map(|stored| stored.group.metadata_version);
                format!("REDIS LOSES {writes} writes: v{} -> v{stored:?}", lost.group.metadata_version)
            });
            self.losses.push(WriteLoss { at: self.now, detected_at: None });
            self.mark_indistinguishable();
            // A Redis failure often takes a coordinator down too.
            if self.rng.chance(0.2) {
                self.crash_first_coordinator();
            }
        }
    }

    /// Deletes the metadata key and schedules a restore of its current or an older state.
    fn lose_key(&mut self, old_dump: bool) {
        let Some(lost) = self.redis.lose_key() else { return };
        let downtime = if old_dump { 0 } else { self.rng.between(1, 2 * self.timing.lease) };
        let history = self.redis.history.len();
        let snapshot = if (old_dump || self.rng.chance(0.5)) && history > 0 {
            let index = self.rng.below(history);
            Rc::clone(&self.redis.history[index])
        } else {
            lost
        };
        self.log(|_| {
            format!("REDIS LOSES THE KEY for {downtime}; back to v{}", snapshot.group.metadata_version)
        });
        self.losses.push(WriteLoss { at: self.now, detected_at: None });
        self.schedule(self.now + downtime, Event::Restore { snapshot });
    }

    pub(crate) fn restore(&mut self, snapshot: Rc<Snapshot>) {
        if self.redis.stored.is_none() {
            self.log(|_| format!("the key is restored with v{}", snapshot.group.metadata_version));
            // Drop the states that came after the restored one.
            self.redis.history.retain(|one| one.version.live_revision < snapshot.version.live_revision);
            self.redis.restore(snapshot);
            self.mark_indistinguishable();
        }
    }

    /// Marks processes without `instanceId` as ambiguous until they rejoin.
    ///
    /// Their join may have been lost, so the coordinator can mistake them for another process with
    /// the same member ID (protocol: "Metadata correction").
    fn mark_indistinguishable(&mut self) {
        for process in self.processes.iter_mut().filter(|process| process.alive) {
            process.is_ambiguous |= !process.kind.has_instance() && process.has_joined;
        }
    }

    fn jump(&mut self, how: Disruption) {
        let tenth = self.timing.lease / 10;
        let by = match how {
            // A single jump of this size is indistinguishable from drift.
            Disruption::SmallJump if self.rng.chance(0.5) => self.rng.between(1, tenth + 1),
            Disruption::SmallJump => self.rng.between(tenth * 4 / 5, self.timing.longest_lease / 10 + 1),
            Disruption::JumpBackward if self.rng.chance(0.5) => {
                self.rng.between(1, 10_000 * self.timing.lease)
            }
            _ => self.rng.between(tenth + 10, 6 * self.timing.lease),
        };
        let by = if matches!(how, Disruption::JumpBackward) { -by } else { by };
        self.log(|_| format!("REDIS TIME jumps by {by}"));
        if by > 0 {
            self.jumps.push(ClockJump { at: self.now, by });
        }
        self.redis.clock_offset += by;
        // A jump endangers only a member that stops renewing its lease.
        if self.rng.chance(0.5)
            && let Some(index) = self.random_process()
        {
            self.inject_into_process(index, Disruption::MemberPartitioned);
        }
    }

    /// Sums the matching forward jumps in the lease before `at`. Stored leases may expire this much
    /// early.
    pub(crate) fn recent_clock_gain(&self, at: i64, counts: impl Fn(&ClockJump) -> bool) -> i64 {
        let recent =
            self.jumps.iter().filter(|jump| jump.at <= at && jump.at + self.timing.longest_lease > at);
        recent.filter(|jump| counts(jump)).map(|jump| jump.by).sum()
    }

    /// Whether Redis time gained more than a tenth of a lease shortly before `at`, and an instance
    /// that first sampled it at `first_sample` missed some of that.
    pub(crate) fn missed_clock_jump(&self, first_sample: i64, at: i64) -> bool {
        let lease = self.timing.longest_lease;
        self.recent_clock_gain(at, |_| true) > self.timing.lease / 10
            && self.jumps.iter().any(|jump| first_sample >= jump.at && at < jump.at + lease)
    }

    /// Stops injecting faults, repairs all components, and leaves at most one process per member.
    ///
    /// Returns the time at which the last paused process resumes.
    pub(crate) fn stop_faults(&mut self) -> i64 {
        self.faults_enabled = false;
        self.cancel_starts();
        self.log(|_| "the faults stop".to_owned());
        for index in 0..self.coordinators.len() {
            self.start_coordinator(index);
        }
        for process in &mut self.processes {
            process.partitioned_until = 0;
            process.never_drains = false;
        }
        for member in MEMBERS {
            let mut running: Vec<usize> = (0..self.processes.len())
                .filter(|index| {
                    self.processes[*index].member == member && !self.processes[*index].is_stopped()
                })
                .collect();
            running.pop();
            running.into_iter().for_each(|index| self.processes[index].alive = false);
        }
        if self.redis.stored.is_none()
            && let Some(snapshot) = self.redis.history.last().cloned()
        {
            self.restore(snapshot);
        }
        let of_processes =
            self.processes.iter().filter(|process| !process.is_stopped()).map(|one| one.paused_until);
        let of_coordinators = self.coordinators.iter().map(|coordinator| coordinator.paused_until);
        of_processes.chain(of_coordinators).max().unwrap_or(0).max(self.now)
    }

    /// Restarts permanently rejected members and ensures that the group has a working member.
    ///
    /// Returns whether a process was started.
    pub(crate) fn restart_members(&mut self) -> bool {
        let mut starts = false;
        let stays = |process: &crate::common::consumer::Process| {
            !process.is_stopped() && !process.is_leaving && process.kind != ClientKind::Broken
        };
        if !self.processes.iter().any(stays) {
            starts = self.start_missing_member();
        }
        for (member, id) in MEMBERS.iter().enumerate() {
            let of_id = |process: &&crate::common::consumer::Process| process.member == *id;
            let runs = self.processes.iter().filter(of_id).any(|process| !process.is_stopped());
            let rejected = self.processes.iter().rfind(of_id).is_some_and(|process| process.rejected);
            if !runs && rejected {
                self.schedule(self.now, Event::StartProcess { member, kind: ClientKind::Full });
                starts = true;
            }
        }
        starts
    }
}
