//! Entering a group's critical section, and the load checks (protocol 2).

use std::time::{Duration, Instant};

use rand::RngExt;
use rsc_core::{LoadError, RawFields, StoreVersion, Tombstone};
use rsc_protocol::{GroupKey, Timestamp};
#[cfg(debug_assertions)]
use rsc_store::ReadResult;
use rsc_store::{Conflict, LockResult, MutexToken, StoreError, WriteOutcome};

use crate::memory::ActorState;
use crate::meter;
use crate::refusal::TxnError;
use crate::service_watch::GraceCause;
use crate::shared::Services;

/// The first pause while the mutex is busy; doubled up to the longest.
const FIRST_PAUSE: Duration = Duration::from_millis(2);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// A pause that grows, and that two instances do not make in step.
pub(crate) struct Backoff(Duration);

impl Backoff {
    pub(crate) fn new() -> Self {
        Backoff(FIRST_PAUSE)
    }

    /// Pauses; `false` at once if the pause would end after `deadline`.
    pub(crate) async fn wait(&mut self, deadline: Instant) -> bool {
        let pause = self.0.mul_f64(rand::rng().random_range(0.5..1.5));
        self.0 = (self.0 * 2).min(LONGEST_PAUSE);
        if Instant::now() + pause >= deadline {
            return false;
        }
        tokio::time::sleep(pause).await;
        true
    }
}

/// A held mutex and what is stored.
#[derive(Debug)]
pub(crate) struct Section {
    /// Holds the mutex; to be committed, deleted or released.
    pub(crate) token: MutexToken,
    /// Redis time.
    pub(crate) now: Timestamp,
    /// What is stored.
    pub(crate) state: Stored,
    /// No later than this the mutex' time began to run.
    pub(crate) since: Instant,
}

/// What a section found.
#[derive(Debug)]
pub(crate) enum Stored {
    /// `memory.known` is the stored state.
    Known {
        /// The key carries a TTL.
        has_ttl: bool,
    },
    /// There is no key.
    Missing {
        /// The tombstone under the group's name, whoever's it is.
        tombstone: Option<Tombstone>,
    },
    /// The record of the pair whose names give the same key.
    Collision,
    /// Something that cannot be read, or is no hash.
    Corrupt {
        /// What is wrong with it.
        what: String,
        /// Its stamp, where that much could be read.
        version: Option<StoreVersion>,
    },
}

/// Enters the critical section of `group` for a turn: waits while the mutex is busy, until `deadline`; takes
/// over what an earlier attempt of this actor may still hold.
pub(crate) async fn enter(
    services: &Services,
    group: &GroupKey,
    worker: usize,
    memory: &mut ActorState,
    deadline: Instant,
) -> Result<Section, TxnError> {
    let mut takeover: Option<MutexToken> = None;
    let mut pause = Backoff::new();
    loop {
        let token = memory.tokens.generate();
        let before = Instant::now();
        let entered = services.store.lock_and_load(group, &token, takeover.as_ref(), memory.version()).await;
        let after = Instant::now();
        let (now, state) = match entered {
            Ok(LockResult::Busy { holder }) => {
                // An actor has one section at a time: any other token of its own was left there.
                let left = memory.tokens.recognize(&holder).filter(|left| takeover.as_ref() != Some(left));
                if left.is_some() {
                    takeover = left;
                    continue;
                }
                memory.may_hold_mutex = false;
                tracing::debug!(%group, holder, "the mutex is busy");
                if pause.wait(deadline).await {
                    continue;
                }
                return Err(TxnError::Busy);
            }
            Ok(LockResult::Unchanged { now, has_ttl }) => (now, Stored::Known { has_ttl }),
            Ok(LockResult::Loaded { now, fields, has_ttl }) => {
                if memory.known.is_some() {
                    memory.others_wrote_at = Some(after);
                }
                memory.forget();
                (now, load(services, group, memory, &fields, has_ttl))
            }
            Ok(LockResult::Changed { now, changes, has_ttl }) => {
                memory.others_wrote_at = Some(after);
                if !memory.take_in(&changes, &services.settings.timing) {
                    memory.forget();
                    takeover = Some(token);
                    continue;
                }
                #[cfg(debug_assertions)]
                expect_the_same(services, group, memory).await;
                (now, Stored::Known { has_ttl })
            }
            Ok(LockResult::Missing { now, tombstone }) => {
                memory.forget();
                memory.watch.on_key_missing();
                (now, Stored::Missing { tombstone })
            }
            Ok(LockResult::WrongType { now, found }) => {
                memory.forget();
                (now, Stored::Corrupt { what: format!("the key holds a {found}, not a hash"), version: None })
            }
            Err(error) => {
                tracing::debug!(%group, %error, "could not enter the critical section");
                memory.may_hold_mutex |= is_unanswered(&error);
                return Err(TxnError::Store(error));
            }
        };
        memory.clock = Some((now, after));
        memory.may_hold_mutex = false;
        judge_service(services, group, worker, memory, now, (before, after));
        return Ok(Section { token, now, state, since: before });
    }
}

/// Takes in what this round trip says about the instance's right to judge members (protocol 4.1.1).
pub(crate) fn judge_service(
    services: &Services,
    group: &GroupKey,
    worker: usize,
    memory: &mut ActorState,
    now: Timestamp,
    (before, after): (Instant, Instant),
) {
    // Asked after the answer: a stall while it was under way must be seen.
    let stall = services.watchdog.last_pause(worker, Instant::now());
    let version = memory.version().cloned();
    let watch = &mut memory.watch;
    let causes = [
        watch.on_process_pause(stall),
        watch.on_store_reply(after),
        watch.on_redis_time(before, after, now),
        version.and_then(|version| watch.on_loaded(after, &version)),
    ];
    if causes.contains(&Some(GraceCause::VersionRegressed)) {
        let reached = memory.last_seen_version();
        memory.lost_writes = memory.lost_writes.max(Some(reached));
    }
    for cause in causes.into_iter().flatten() {
        report(group, cause);
    }
    judge_clock(group, memory, now);
}

/// Redis time that runs behind the record expires nobody (protocol 2), and while it lasts nothing else ends either:
/// people must be told.
fn judge_clock(group: &GroupKey, memory: &mut ActorState, now: Timestamp) {
    let recorded = memory.known.as_ref().map(|known| known.group.updated_at);
    let behind = recorded.map(|at| at.since(now)).filter(|behind| *behind >= WORTH_TELLING_MS);
    if let Some(behind_ms) = behind.filter(|_| memory.redis_is_behind.is_none()) {
        meter::redis_time_behind();
        tracing::warn!(%group, behind_ms, "redis time is behind what was recorded: no lease, hold or round ends until it has caught up; compare the clocks of the redis servers");
    }
    memory.redis_is_behind = behind;
}

/// How far Redis time may be behind a record without anybody being told, in milliseconds.
const WORTH_TELLING_MS: i64 = 1_000;

pub(crate) fn report(group: &GroupKey, cause: GraceCause) {
    meter::grace_period_started(cause);
    let cause_label = cause.label();
    if cause == GraceCause::VersionRegressed {
        tracing::error!(%group, cause = cause_label, "redis lost writes: the record is older than what this instance has committed or seen; nobody is expired for one lease");
    } else {
        tracing::warn!(%group, cause = cause_label, "out of service: nobody is expired for one lease");
    }
}

fn load(
    services: &Services,
    group: &GroupKey,
    memory: &mut ActorState,
    fields: &RawFields,
    has_ttl: bool,
) -> Stored {
    match rsc_core::load(group, fields, &services.settings.timing) {
        Ok(loaded) => {
            memory.known = Some(loaded);
            memory.exists = true;
            memory.has_recent_fields = rsc_core::has_changelog(fields);
            memory.maybe_unreplicated = true;
            Stored::Known { has_ttl }
        }
        Err(LoadError::Collision { .. }) => Stored::Collision,
        Err(error) => {
            Stored::Corrupt { what: error.to_string(), version: rsc_core::read_version(fields).ok() }
        }
    }
}

/// Where it may cost something it is looked whether what was taken in makes the same as all of it.
#[cfg(debug_assertions)]
async fn expect_the_same(services: &Services, group: &GroupKey, memory: &mut ActorState) {
    if let (Some(known), Ok(ReadResult::Metadata { fields, .. })) =
        (&memory.known, services.store.read(group).await)
        && let Ok(stored) = rsc_core::load(group, &fields, &services.settings.timing)
        && stored.store_version == known.store_version
    {
        // In a test that is a fault of ours; on a server somebody may have edited the record by hand.
        #[cfg(test)]
        assert_eq!(*known, stored, "what was written since does not make the whole");
        if *known != stored {
            tracing::error!(%group, "what was written since does not make the whole record: did somebody edit it?");
            memory.forget();
            memory.known = Some(stored);
        }
    }
}

/// Renews a mutex before a write that comes late, so that it does not run out under it (protocol 2). `Some`:
/// nothing must be sent any more, and this is what became of the write.
pub(crate) async fn renew_if_late(
    services: &Services,
    group: &GroupKey,
    token: &MutexToken,
    since: Instant,
) -> Option<WriteOutcome> {
    if since.elapsed() <= services.settings.mutex_ttl / 3 {
        return None;
    }
    match services.store.extend_lock(group, token).await {
        Ok(true) => None,
        Ok(false) => Some(WriteOutcome::Conflict(Conflict::MutexLost)),
        Err(error) => Some(WriteOutcome::NotApplied(error)),
    }
}

/// Gives the mutex back. What goes wrong here costs others a moment: this actor takes it back as soon as Redis answers.
pub(crate) async fn leave(services: &Services, group: &GroupKey, memory: &mut ActorState, token: MutexToken) {
    if let Err(error) = services.store.unlock(group, &token).await {
        tracing::debug!(%group, %error, "could not give the mutex back; it expires by itself");
        memory.may_hold_mutex = true;
    }
}

/// Whether the request may have been carried out all the same.
pub(crate) fn is_unanswered(error: &StoreError) -> bool {
    matches!(error, StoreError::Unavailable(_) | StoreError::Unexpected(_))
}

/// Whether a key that is missing without a tombstone of this group should be there: the actor has loaded it
/// before, or the index names it. The index is asked each time, it may be rebuilt or corrected.
pub(crate) async fn should_exist(
    services: &Services,
    group: &GroupKey,
    memory: &ActorState,
) -> Result<bool, TxnError> {
    if memory.exists {
        return Ok(true);
    }
    services.store.index_contains(group).await.map_err(TxnError::Store)
}
