//! Model checks one handoff between two members with two shards and at most one rollback, using the
//! production engine and consumer state machine.
#![expect(clippy::expect_used, reason = "test helpers may panic")]

use std::hash::{Hash, Hasher};
use std::time::Duration;

use rsc_client::state::{
    Action as Wish, ConsumerState, Event, Identity, Settings as ClientSettings, ShardState,
};
use rsc_group_core::{
    Command, Context, Group, RawFields, Reply, Settings, StoreVersion, decide, is_successor, lifecycle, load,
    validate_transition,
};
use rsc_protocol::{
    CapacityReport, GroupKey, HeartbeatRequest, HeartbeatResponse, MetadataVersion, Timestamp,
};
use stateright::{Checker, Model, Property};

/// One step of time in milliseconds: a heartbeat interval. A lease lasts two.
const STEP: i64 = 1_000;
const LEASE: i64 = 2 * STEP;
const EPOCH: i64 = 1_800_000_000_000;

/// A consumer and its in-flight messages.
#[derive(Clone, Debug)]
struct Client {
    consumer: ConsumerState,
    request: Option<HeartbeatRequest>,
    response: Option<Box<HeartbeatResponse>>,
}

#[derive(Clone, Debug)]
struct State {
    /// Time steps since the start of the run.
    steps: i64,
    fields: RawFields,
    /// Previous states of the metadata, oldest first.
    history: Vec<RawFields>,
    clients: Vec<Client>,
    /// The version of the coordinator's last commit.
    own: StoreVersion,
    /// The step at which the expiry grace period ends.
    expires_from: i64,
    /// The step at which Redis lost writes.
    lost_at: Option<i64>,
    detected_at: Option<i64>,
    /// The latest grant of each shard to each client: (shard, client, step).
    grants: Vec<(u32, usize, i64)>,
    writes: u64,
    violation: Option<String>,
}

impl State {
    /// States are compared and hashed by their debug output.
    fn text(&self) -> String {
        format!("{self:?}")
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text().hash(state);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        self.text() == other.text()
    }
}

#[derive(Clone, Debug, PartialEq)]
enum Step {
    /// The coordinator processes and commits a client's request.
    Decide(usize),
    /// A client receives its response.
    Receive(usize),
    /// A drain ends.
    Drained(usize, u32),
    /// Redis loses this many writes.
    RollBack(usize),
    /// Time advances, delaying any in-flight messages.
    AdvanceTime,
}

struct World {
    settings: Settings,
    key: GroupKey,
    steps: i64,
    may_roll_back: bool,
}

impl World {
    fn new(steps: i64, may_roll_back: bool) -> Self {
        let settings = Settings {
            heartbeat_interval_ms: STEP.unsigned_abs(),
            member_lease_ttl_ms: LEASE.unsigned_abs(),
            // Longer than any schedule, so that no member is fenced for draining slowly.
            rebalance_timeout_ms: 2 * LEASE.unsigned_abs(),
            stale_member_retention_ms: 20 * LEASE.unsigned_abs(),
            ..Settings::default()
        };
        World { settings, key: GroupKey::new("orders", "billing").expect("names"), steps, may_roll_back }
    }

    fn group(&self, state: &State) -> Group {
        load(&self.key, &state.fields, &self.settings).expect("stored metadata loads").group
    }

    fn store(&self, state: &mut State, write: &rsc_group_core::Write) {
        state.history.push(state.fields.clone());
        state.writes += 1;
        let before = rsc_group_core::read_version(&state.fields).unwrap_or_default();
        state.own = write.apply(&mut state.fields, &before, &format!("w{}", state.writes));
    }

    /// Runs one coordinator transaction.
    fn txn(&self, state: &mut State, command: Command, client: Option<usize>) {
        let now = Timestamp::from_millis(EPOCH + state.steps * STEP);
        let loaded = load(&self.key, &state.fields, &self.settings).expect("stored metadata loads");
        let mut commands = vec![command];
        if !is_successor(&loaded.store_version, &state.own) {
            state.expires_from = state.steps + LEASE / STEP;
            commands.insert(
                0,
                Command::LostWrites { observed_metadata_version: MetadataVersion(0), longest_lease_ms: 0 },
            );
        }
        let context = Context {
            now,
            settings: self.settings.clone(),
            may_expire: state.steps >= state.expires_from,
            may_grant: true,
            replicas_in_sync: true,
            metadata_token: format!("t{}", state.writes),
            routing_ttl_age_ms: 0,
            idle_until: None,
        };
        let before = loaded.group.clone();
        let decision = decide(&loaded, &commands, &context);
        let mut violations = decision.group.validate();
        violations.extend(validate_transition(&before, &decision.group, now));
        if let Some(first) = violations.first() {
            state.violation.get_or_insert(first.to_string());
        }
        if let Some(write) = &decision.write {
            self.store(state, write);
        }
        if decision.stats.corrections_started > 0 {
            state.detected_at = state.detected_at.or(Some(state.steps));
        }
        self.track_grants(state, &before, &decision.group);
        if let (Some(client), Some(Reply::Heartbeat(response))) = (client, decision.replies.last()) {
            state.clients[client].response = Some(response.clone());
        }
    }

    fn track_grants(&self, state: &mut State, before: &Group, after: &Group) {
        for (client, id) in ["a", "b"].iter().enumerate() {
            let Some(member) = after.members.get(*id) else { continue };
            for (shard, grant) in &member.granted {
                let former = before.members.get(*id).and_then(|former| former.granted.get(shard));
                if former.is_none_or(|former| former.metadata_version != grant.metadata_version) {
                    state.grants.retain(|(granted, of, _)| (*granted, *of) != (*shard, client));
                    state.grants.push((*shard, client, state.steps));
                }
            }
        }
    }

    fn apply_effects(state: &mut State, client: usize, event: Event) {
        let now = Duration::from_millis((state.steps * STEP).unsigned_abs());
        for effect in state.clients[client].consumer.handle(now, event) {
            if let Wish::Send(request) = effect {
                state.clients[client].request = Some(*request);
                // The client would ignore a response to an older request.
                state.clients[client].response = None;
            }
        }
    }

    /// Checks that the clients share no shard, except for one lease after a grant during an
    /// undetected loss.
    fn one_reader(&self, state: &State) -> Option<String> {
        let now = Duration::from_millis((state.steps * STEP).unsigned_abs());
        let active_shards = |client: &Client| -> Vec<u32> {
            let shards = client.consumer.shards().filter(|(_, work)| *work != ShardState::Drained);
            if client.consumer.may_read(now) { shards.map(|(shard, _)| shard).collect() } else { Vec::new() }
        };
        let (one, other) = (active_shards(&state.clients[0]), active_shards(&state.clients[1]));
        let shard = one.iter().find(|shard| other.contains(shard))?;
        let undetected = |at: i64| {
            state.lost_at.is_some_and(|lost| {
                at >= lost
                    && state.detected_at.is_none_or(|detected| at <= detected)
                    && state.steps < lost + LEASE / STEP
            })
        };
        let is_allowed = state.grants.iter().any(|(granted, _, at)| granted == shard && undetected(*at));
        (!is_allowed).then(|| format!("shard {shard} has two readers"))
    }
}

impl Model for World {
    type State = State;
    type Action = Step;

    /// `a` owns both shards and `b` has just joined.
    fn init_states(&self) -> Vec<State> {
        let now = Timestamp::from_millis(EPOCH);
        let creation = lifecycle::create(&self.key, 2, now, "t", None, &self.settings);
        let client = |id: &str| {
            let identity = Identity {
                member_id: id.to_owned(),
                member_name: None,
                instance_id: format!("{id}-1"),
                first_sequence: 0,
            };
            let settings = ClientSettings {
                heartbeat_interval: Duration::from_millis(STEP.unsigned_abs()),
                request_timeout: Duration::from_millis(STEP.unsigned_abs()),
                retry_backoff: Duration::from_millis(STEP.unsigned_abs()),
                assumed_lease: Duration::from_millis(LEASE.unsigned_abs()),
                // Long polls behave like delayed responses, and would only enlarge the state space.
                max_wait: Duration::ZERO,
                rebalance_timeout: None,
            };
            let capacity = CapacityReport { runtime_max_concurrency: 1, available_concurrency: 1 };
            Client {
                consumer: ConsumerState::new(identity, settings, capacity),
                request: None,
                response: None,
            }
        };
        let mut state = State {
            steps: 0,
            fields: RawFields::from([("layoutVersion".to_owned(), b"2".to_vec())]),
            history: Vec::new(),
            clients: vec![client("a"), client("b")],
            own: StoreVersion::default(),
            expires_from: 0,
            lost_at: None,
            detected_at: None,
            grants: Vec::new(),
            writes: 0,
            violation: None,
        };
        self.store(&mut state, &creation.write);
        self.txn(&mut state, Command::Provisioned, None);
        for client in [0, 1] {
            Self::apply_effects(&mut state, client, Event::Tick);
            state = self.next_state(&state, Step::Decide(client)).expect("a join");
            if client == 0 {
                state = self.next_state(&state, Step::Receive(client)).expect("a response");
            }
        }
        state.history.clear();
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Step>) {
        if state.violation.is_some() {
            return;
        }
        for (index, client) in state.clients.iter().enumerate() {
            if client.request.is_some() {
                actions.push(Step::Decide(index));
            }
            if client.response.is_some() {
                actions.push(Step::Receive(index));
            }
            for (shard, work) in client.consumer.shards() {
                if matches!(work, ShardState::Draining { .. }) {
                    actions.push(Step::Drained(index, shard));
                }
            }
        }
        if self.may_roll_back && state.lost_at.is_none() {
            actions.extend((1..=state.history.len().min(3)).map(Step::RollBack));
        }
        if state.steps < self.steps {
            actions.push(Step::AdvanceTime);
        }
    }

    fn next_state(&self, last: &State, step: Step) -> Option<State> {
        let mut state = last.clone();
        match step {
            Step::Decide(client) => {
                let request = state.clients[client].request.take()?;
                let command =
                    Command::Heartbeat { path_member_id: request.member_id.clone(), request: request.into() };
                self.txn(&mut state, command, Some(client));
            }
            Step::Receive(client) => {
                let response = state.clients[client].response.take()?;
                Self::apply_effects(&mut state, client, Event::Response(response));
            }
            Step::Drained(client, shard) => {
                Self::apply_effects(&mut state, client, Event::Drain { shard, in_flight: 0 });
            }
            Step::RollBack(writes) => {
                let keep = state.history.len().checked_sub(writes)?;
                state.fields = state.history.drain(keep..).next()?;
                state.lost_at = Some(state.steps);
            }
            Step::AdvanceTime => {
                state.steps += 1;
                for client in 0..state.clients.len() {
                    Self::apply_effects(&mut state, client, Event::Tick);
                }
            }
        }
        if state.violation.is_none() {
            state.violation = self.one_reader(&state);
        }
        // Drop history that no rollback can reach, so that equivalent states compare equal.
        let reach = if state.lost_at.is_some() { 0 } else { 3 };
        let beyond = state.history.len().saturating_sub(reach);
        state.history.drain(..beyond);
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("every invariant holds", |_: &World, state: &State| state.violation.is_none()),
            Property::sometimes("the handoff completes", |world: &World, state: &State| {
                let group = world.group(state);
                let readers: usize =
                    state.clients.iter().map(|client| client.consumer.shards().count()).sum();
                readers == 2
                    && group.members.len() == 2
                    && group.members.values().all(|member| member.current.len() == 1)
            }),
        ]
    }
}

fn explore(world: World) -> usize {
    let checker = world.checker().threads(2).spawn_bfs().join();
    checker.assert_properties();
    checker.unique_state_count()
}

#[test]
fn handoff_is_safe() {
    let states = explore(World::new(3, false));
    println!("{states} states");
    assert!(states > 100);
}

#[test]
fn handoff_is_safe_with_one_rollback() {
    let states = explore(World::new(2, true));
    println!("{states} states");
    assert!(states > 100);
}

#[test]
fn model_catches_mutants() {
    use rsc_group_core::mutants::{Mutant, activate};
    // Search on this thread, because mutants are thread-local.
    let found = |mutant: Mutant, steps: i64| {
        activate(Some(mutant));
        let world = World::new(steps, false);
        let mut frontier = std::collections::VecDeque::from(world.init_states());
        let mut seen = std::collections::HashSet::new();
        let found = loop {
            let Some(state) = frontier.pop_front() else { break false };
            if state.violation.is_some() {
                break true;
            }
            let mut actions = Vec::new();
            world.actions(&state, &mut actions);
            let next = actions.into_iter().filter_map(|action| world.next_state(&state, action));
            frontier.extend(next.filter(|state| seen.insert(state.text())));
        };
        activate(None);
        found
    };
    for mutant in [Mutant::GrantIgnoresGranted, Mutant::DrainingCountsAsReleased] {
        assert!(found(mutant, 3), "{mutant:?}");
    }
}
