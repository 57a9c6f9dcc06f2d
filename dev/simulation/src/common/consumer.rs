//! A simulated consumer process with its own drifting clock.

use std::collections::BTreeMap;
use std::time::Duration;

use rsc_client::state::{Action, ConsumerState, Event, Identity, Settings, ShardState, Termination};
use rsc_protocol::{CapacityReport, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, Status};

use super::clock::{Clock, millis};
use super::legacy_client::{ClientMutants, LegacyClient};
use super::plan::Timing;

/// The protocol extensions that a client uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientKind {
    /// All extensions.
    Full,
    /// `instanceId` and `metadataToken`, no `sequence`.
    NoSequence,
    /// `revokingShards` only.
    Bare,
    /// No extensions.
    Old,
    /// All extensions, but reports ever-increasing bogus metadata versions.
    Broken,
}

impl ClientKind {
    #[must_use]
    pub(crate) fn has_sequence(self) -> bool {
        matches!(self, ClientKind::Full | ClientKind::Broken)
    }

    #[must_use]
    pub(crate) fn has_instance(self) -> bool {
        matches!(self, ClientKind::Full | ClientKind::NoSequence | ClientKind::Broken)
    }
}

#[derive(Debug)]
enum Machine {
    Current(Box<ConsumerState>),
    Legacy(Box<LegacyClient>),
}

/// An action that the world performs for a process.
#[derive(Debug)]
pub(crate) enum Effect {
    Send(Box<HeartbeatRequest>),
    /// Drain the shard, then call [`Process::drained`].
    Drain(u32),
    /// The process started reading the shard.
    Started(u32),
}

#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) member: &'static str,
    pub(crate) kind: ClientKind,
    /// The `instanceId`, even if this kind of client does not send it.
    pub(crate) instance: String,
    machine: Machine,
    /// False after a crash.
    pub(crate) alive: bool,
    pub(crate) paused_until: i64,
    pub(crate) partitioned_until: i64,
    clock: Clock,
    /// For each shard in use, when the response that started it was decided.
    pub(crate) started: BTreeMap<u32, i64>,
    /// Models a stuck message handler.
    pub(crate) never_drains: bool,
    version_offset: u64,
    /// ID of the current timer. Older timers are ignored.
    pub(crate) timer: u64,
    /// Whether a join was sent.
    pub(crate) has_joined: bool,
    /// The process sends no `instanceId` and Redis lost writes since it joined, so the coordinator
    /// may confuse it with a duplicate.
    pub(crate) is_ambiguous: bool,
    pub(crate) is_leaving: bool,
    /// The coordinator rejected the process permanently.
    pub(crate) rejected: bool,
}

impl Process {
    /// Creates a process whose wall clock is `wall_ahead` ms ahead of simulated time.
    #[must_use]
    #[expect(clippy::too_many_arguments, reason = "independent parameters of a process")]
    pub(crate) fn new(
        member: &'static str,
        kind: ClientKind,
        number: usize,
        started_at: i64,
        wall_ahead: i64,
        fast_ppm: i64,
        timing: &Timing,
        mutants: ClientMutants,
    ) -> Self {
        let instance = format!("i{number}");
        let machine = if kind == ClientKind::Old {
            Machine::Legacy(Box::new(LegacyClient::new(member, instance.clone(), timing, mutants)))
        } else {
            let identity = Identity {
                member_id: member.to_owned(),
                member_name: None,
                instance_id: instance.clone(),
                first_sequence: u64::try_from(1_000_000 + started_at + wall_ahead).unwrap_or(0),
            };
            let settings = Settings {
                heartbeat_interval: millis(timing.heartbeat),
                request_timeout: millis(timing.request_timeout),
                retry_backoff: millis(timing.heartbeat / 4),
                assumed_lease: millis(timing.lease / 10 * 9),
                max_wait: Duration::MAX,
                rebalance_timeout: None,
            };
            let capacity = CapacityReport { runtime_max_concurrency: 1, available_concurrency: 1 };
            Machine::Current(Box::new(ConsumerState::new(identity, settings, capacity)))
        };
        Process {
            member,
            kind,
            instance,
            machine,
            alive: true,
            paused_until: 0,
            partitioned_until: 0,
            clock: Clock { started_at, fast_ppm },
            started: BTreeMap::new(),
            never_drains: false,
            version_offset: 0,
            timer: 0,
            has_joined: false,
            is_ambiguous: false,
            is_leaving: false,
            rejected: false,
        }
    }

    #[must_use]
    pub(crate) fn wakes_at(&self) -> Option<i64> {
        match &self.machine {
            Machine::Current(consumer) => Some(self.clock.reaches(consumer.next_wakeup()?)),
            Machine::Legacy(client) => client.wakes_at().map(|at| self.clock.instant(at)),
        }
    }

    /// Whether the client ignores `assignmentLeaseMs`.
    #[must_use]
    pub(crate) fn uses_configured_lease(&self) -> bool {
        matches!(self.machine, Machine::Legacy(_))
    }

    /// Whether the process has crashed or exited.
    #[must_use]
    pub(crate) fn is_stopped(&self) -> bool {
        !self.alive
            || match &self.machine {
                Machine::Current(consumer) => consumer.is_terminated(),
                Machine::Legacy(client) => client.has_ended(),
            }
    }

    /// Returns the shards in use at `at`, with `true` if reading and `false` if only draining.
    #[must_use]
    pub(crate) fn active_shards(&self, at: i64) -> Vec<(u32, bool)> {
        if !self.alive {
            return Vec::new();
        }
        match &self.machine {
            Machine::Current(consumer) if consumer.may_read(self.clock.read(at)) => consumer
                .shards()
                .filter(|(_, work)| *work != ShardState::Drained)
                .map(|(shard, work)| (shard, work == ShardState::Reading))
                .collect(),
            Machine::Current(_) => Vec::new(),
            Machine::Legacy(client) => {
                client.reads(self.clock.micros(at)).map(|shard| (shard, true)).collect()
            }
        }
    }

    pub(crate) fn on_timer(&mut self, at: i64) -> Vec<Effect> {
        self.event(at, Event::Tick, |client, now| client.on_timer(now))
    }

    /// Handles a response, or a failed request if `response` is `None`.
    pub(crate) fn on_response(
        &mut self,
        at: i64,
        request_id: &str,
        response: Option<&HeartbeatResponse>,
    ) -> Vec<Effect> {
        let event = match response {
            Some(response) => Event::Response(Box::new(response.clone())),
            None => Event::Failed { request_id: request_id.to_owned(), retry_after: None },
        };
        let effects = self.event(at, event, |client, now| {
            match response {
                Some(response) => client.on_response(now, response),
                None => client.on_failure(now, request_id),
            }
            client.on_timer(now)
        });
        if response.is_some_and(|response| response.status == Status::InvalidRequest) {
            self.rejected |= self.is_stopped();
        }
        effects
    }

    /// Reports that the shard's in-flight work has finished.
    pub(crate) fn drained(&mut self, at: i64, shard: u32) -> Vec<Effect> {
        self.event(at, Event::Drain { shard, in_flight: 0 }, |client, now| client.on_timer(now))
    }

    pub(crate) fn leave(&mut self, at: i64) -> Vec<Effect> {
        let now = self.clock.read(at);
        if let Machine::Current(consumer) = &self.machine
            && self.kind == ClientKind::Bare
            && !consumer.may_read(now)
        {
            // Like the legacy client, exit silently when not a member.
            self.alive = false;
            return Vec::new();
        }
        self.event(at, Event::Leave, |client, now| {
            client.leave(now);
            client.on_timer(now)
        })
    }

    /// Passes `event` to a current client, or calls `on_legacy` with a legacy client and its time.
    fn event(
        &mut self,
        at: i64,
        event: Event,
        on_legacy: impl FnOnce(&mut LegacyClient, i64) -> Option<HeartbeatRequest>,
    ) -> Vec<Effect> {
        let now = self.clock.micros(at);
        let duration = self.clock.read(at);
        let mut effects = Vec::new();
        match &mut self.machine {
            Machine::Current(consumer) => {
                for action in consumer.handle(duration, event) {
                    match action {
                        Action::Send(request) => effects.push(Effect::Send(request)),
                        Action::Start(shard) => effects.push(Effect::Started(shard.shard_index)),
                        Action::Drain(shard) => effects.push(Effect::Drain(shard)),
                        Action::Abandon(shard) => {
                            self.started.remove(&shard);
                        }
                        Action::Terminated(Termination::Left | Termination::Rejected { .. }) => {}
                    }
                }
            }
            Machine::Legacy(client) => {
                let before: Vec<u32> = client.reads(now).collect();
                let request = on_legacy(client, now);
                let after: Vec<u32> = client.reads(now).collect();
                let started = after.iter().copied().filter(|shard| !before.contains(shard));
                effects.extend(started.map(Effect::Started));
                self.started.retain(|shard, _| after.contains(shard));
                effects.extend(request.map(Box::new).map(Effect::Send));
            }
        }
        for effect in &mut effects {
            if let Effect::Send(request) = effect {
                self.adapt_request(request);
            }
        }
        effects
    }

    /// Adapts a request to this kind of client.
    fn adapt_request(&mut self, request: &mut HeartbeatRequest) {
        if request.member_epoch == HeartbeatEpoch::JOIN {
            self.has_joined = true;
            self.is_ambiguous = false;
        }
        match self.kind {
            ClientKind::Full | ClientKind::Old => {}
            ClientKind::NoSequence => request.sequence = None,
            ClientKind::Bare => {
                request.sequence = None;
                request.instance_id = None;
                request.metadata_token = None;
            }
            ClientKind::Broken if request.member_epoch > HeartbeatEpoch::JOIN => {
                self.version_offset += 1_000;
                request.metadata_version += self.version_offset;
            }
            ClientKind::Broken => {}
        }
    }
}
