//! The definition of the server's metrics: name, type, labels and help text.
//!
//! `docs/reference/metrics.md` is generated from this file and the client's metrics in `tests.rs`. Tests
//! check that the page is current and that the workspace emits exactly these metrics.

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Counter,
    Gauge,
    Histogram,
}

pub(super) struct Metric {
    pub(super) kind: Kind,
    pub(super) name: &'static str,
    pub(super) labels: &'static [&'static str],
    /// May contain Markdown code spans.
    pub(super) help: &'static str,
}

impl Metric {
    /// Registers the help text with the current recorder.
    pub(super) fn describe(&self) {
        let help = self.help.replace('`', "");
        match self.kind {
            Kind::Counter => metrics::describe_counter!(self.name, help),
            Kind::Gauge => metrics::describe_gauge!(self.name, help),
            Kind::Histogram => metrics::describe_histogram!(self.name, help),
        }
    }
}

/// Builds a `&[Metric]` from entries of the form `Kind name(labels) "help";`.
macro_rules! define {
    ($($kind:ident $name:ident($($label:ident),*) $help:literal;)+) => {
        &[$(Metric {
            kind: Kind::$kind,
            name: stringify!($name),
            labels: &[$(stringify!($label)),*],
            help: $help,
        }),+]
    };
}

/// Returns the metrics of the process-wide recorder.
pub(super) fn process() -> impl Iterator<Item = &'static Metric> {
    [SERVER, COORDINATION, FAULTS, ACTORS, STORE].into_iter().flatten()
}

/// Returns the metrics that are computed from group metadata for each scrape.
pub(super) fn per_scrape() -> impl Iterator<Item = &'static Metric> {
    GROUPS.iter().chain(LAG).chain(MEMBERS).chain(RETENTION).chain(MEMORY)
}

const SERVER: &[Metric] = define! {
    Counter rsc_http_requests_total(route, method, status, error_code) "Completed HTTP requests.";
    Histogram rsc_http_request_seconds(route)
        "Time until the response headers. Heartbeats with `waitMs` use the route `long_poll`.";
    Gauge rsc_http_requests_in_flight() "HTTP requests in progress.";
    Gauge rsc_http_connections() "Open HTTP connections.";
    Counter rsc_http_connections_closed_total(reason)
        "Connections closed at a limit: `idle`, `request_timeout`, `response_timeout`, `memory`, \
         `max_connections`.";
    Counter rsc_http_panics_total() "Panics in request handlers. Always a bug.";
    Counter rsc_audit_entries_total(outcome) "Audit entries logged.";
    Counter rsc_audit_write_failures_total() "Audit entries that could not be written to Redis.";
    Gauge rsc_build_info(version) "Always 1.";
    Gauge rsc_degraded()
        "1 if the health check finds a problem of this instance or its Redis, or takes longer than 3 s. Problems of groups and a Redis that is only nearly full do not count.";
    Gauge rsc_overloaded()
        "1 while this instance slows members down, because requests have queued up for CPU time within the \
         last minute.";
    Counter rsc_shed_total(kind)
        "Requests that were refused in an overload: `query`, `renewal`, `join`, `routing`, `login`.";
    Gauge rsc_redis_out_of_memory() "1 while a Redis master is at `maxmemory`, and rejects new messages.";
    Gauge rsc_group_metrics_complete()
        "0 if this scrape has no group and member series because Redis could not be read within 3 \
         s.";
    Gauge rsc_metrics_omitted_groups()
        "Groups that have no series because of `telemetry.max-metric-groups`.";
    Gauge rsc_metrics_omitted_series()
        "Per-member and per-shard series left out because of `telemetry.max-detail-series`.";
    Counter rsc_log_lines_lost_total()
        "Log lines dropped because standard error was blocked or not writable.";
    Gauge rsc_terminating() "1 while this instance is shutting down.";
};

const COORDINATION: &[Metric] = define! {
    Counter rsc_heartbeat_total(status) "Heartbeats by response status.";
    Counter rsc_request_errors_total(code) "Requests to group actors that failed, by error code.";
    Counter rsc_lease_expired_total() "Members whose lease expired.";
    Gauge rsc_wills() "Last wills that this instance holds.";
    Counter rsc_will_executed_total() "Members whose will reported the end of their process.";
    Counter rsc_false_will_total() "Members that rejoined after their will was executed. Must stay at 0.";
    Counter rsc_fenced_total()
        "Members fenced for an ownership violation, a rebalance timeout or an eviction.";
    Counter rsc_ownership_violation_total() "Members that reported shards they were not granted.";
    Counter rsc_rebalance_timeout_total() "Members that did not release revoked shards in time.";
    Counter rsc_eviction_total() "Members evicted by an operator.";
    Counter rsc_superseded_total() "Member incarnations replaced by a newer one.";
    Counter rsc_grant_total() "Shards granted to members.";
    Counter rsc_release_total() "Shards released by members.";
    Counter rsc_hold_lifted_total()
        "Shard holds lifted early because the former owner confirmed that it had stopped.";
    Counter rsc_progress_rows_dropped_total()
        "Progress reports ignored because the member did not report owning the shard.";
    Counter rsc_lifecycle_total(operation, outcome)
        "Administrative operations (`create`, `delete`, `scale`, `rollback`, `repair`, `retention`, \
         `delete_stream`, `erase`, `redrive`, `purge`, `skip`, `retry`), and failed background passes (`trim`, \
         `pending`). Outcomes: `done`, `failed`, `rolled_back`, `in_doubt` (returned an error but may \
         have succeeded).";
    Counter rsc_trimmed_messages_total() "Messages that this instance removed for retention.";
    Counter rsc_migration_step_total(step) "Resize steps committed, counted once per group.";
    Counter rsc_migration_pass_total(outcome)
        "Reconciliation passes over a stream that is being resized: `done`, `failed`.";
    Counter rsc_shard_delete_total(outcome)
        "Attempts to delete the key of a removed shard: `deleted`, `kept`.";
    Counter rsc_provision_total(outcome)
        "Attempts to create a group's Redis streams: `done`, `failed`.";
};

const GROUPS: &[Metric] = define! {
    Gauge rsc_group_healthy()
        "0 if the metadata is missing or corrupt, or the mutex key has the wrong type. The series \
         derived from the metadata are then absent.";
    Gauge rsc_group_state(state)
        "1 for the current state: `EMPTY`, `ASSIGNING`, `RECONCILING`, `STABLE`.";
    Gauge rsc_group_epoch() "Current group epoch.";
    Gauge rsc_group_assignment_epoch() "Group epoch of the target assignment.";
    Gauge rsc_group_metadata_version() "Current metadata version.";
    Gauge rsc_group_members(state)
        "Members by state: `STARTING`, `ACTIVE`, `LEAVING`, `EXPIRED`, `FENCED`.";
    Gauge rsc_group_routed_shards() "Shard count used by producers.";
    Gauge rsc_group_shards(state)
        "Shards by state: `OWNED`, `DRAINING`, `HELD`, `PENDING`, `UNOWNED`, `PAUSED`.";
    Gauge rsc_group_holds(cause)
        "Shard holds, which block a shard while its former owner may still be reading.";
    Gauge rsc_group_hold_remaining_seconds() "Time until the last shard hold ends, or 0.";
    Gauge rsc_group_drain_age_seconds()
        "Longest time that a member has been handing off revoked shards, or 0.";
    Gauge rsc_group_drain_remaining_seconds()
        "Shortest time until a member is fenced for a late handoff. Absent without a handoff.";
    Gauge rsc_group_heartbeat_age_seconds()
        "Longest time since an active member's last heartbeat. Absent without active members.";
    Gauge rsc_group_lease_remaining_seconds()
        "Shortest remaining lease of an active member. Absent without active members.";
    Gauge rsc_group_correction_running() "1 during a metadata correction after Redis lost writes.";
    Gauge rsc_group_migration_running() "1 while the stream is being resized.";
    Gauge rsc_group_migration_age_seconds() "Age of the running resize, or 0.";
    Gauge rsc_group_problem(kind, severity)
        "1 for each kind and severity of problem that the group has, such as `STALLED` and `ERROR`.";
    Gauge rsc_group_degraded()
        "1 if the group has a problem with the severity `ERROR`. Otherwise 0, once it has been sampled.";
    Gauge rsc_group_queue_depth() "Requests queued for the group on this instance.";
};

const LAG: &[Metric] = define! {
    Gauge rsc_group_lag_sample_age_seconds() "Time since the group was last sampled.";
    Gauge rsc_group_lag() "Messages not yet acknowledged: the unread and the pending ones.";
    Gauge rsc_group_lag_is_at_least() "1 if the lag of any shard is only a lower bound.";
    Gauge rsc_group_blocked_messages()
        "The part of the lag that waits behind failing, declined or held keys. More consumers do not reduce it.";
    Gauge rsc_group_harmed_keys_ratio()
        "Share of the recent keys that keep failing, keep being declined or get dead letters, from 0 to 1.";
    Gauge rsc_group_unread() "Messages not yet delivered.";
    Gauge rsc_group_pending() "Messages delivered and not acknowledged.";
    Gauge rsc_group_length() "Messages stored in the group's shards.";
    Gauge rsc_group_publish_rate() "Messages added per second, over the last six samples.";
    Gauge rsc_group_ack_rate() "Messages acknowledged per second, over the last six samples.";
    Gauge rsc_group_dead_letters() "Messages in the group's dead-letter stream.";
    Gauge rsc_group_dead_letter_rate() "Growth of that stream per second, over the last six samples.";
    Gauge rsc_group_oldest_unacked_age_seconds()
        "Longest wait of a message outside paused shards, retained jobs and keys that are blocked or catching up.";
    Gauge rsc_group_order_wait_shards()
        "Shards whose messages from before a resize hold back the group's newer messages.";
    Gauge rsc_group_order_wait_seconds() "Time for which this instance has seen such shards, or 0.";
    Gauge rsc_shard_lag(shard) "Messages not yet acknowledged.";
    Gauge rsc_shard_pending(shard) "Messages delivered and not acknowledged.";
    Gauge rsc_shard_length(shard) "Messages stored.";
    Gauge rsc_shard_oldest_unacked_age_seconds(shard)
        "Age of the oldest undelivered or pending message, or 0.";
};

const MEMBERS: &[Metric] = define! {
    Gauge rsc_member_heartbeat_age_seconds() "Time since the last heartbeat.";
    Gauge rsc_member_lease_remaining_seconds() "Time until the lease expires.";
    Gauge rsc_member_shards(state) "Shards by state: `READABLE`, `PENDING`, `REVOKING`.";
    Gauge rsc_member_drain_age_seconds() "Time spent handing off revoked shards, or 0.";
};

const RETENTION: &[Metric] = define! {
    Gauge rsc_retention_overdue_seconds(stream, group)
        "Time since the oldest message that the Redis consumer group needs has left the replay window.";
};

const MEMORY: &[Metric] = define! {
    Gauge rsc_redis_memory_used_bytes(node) "The memory of a Redis master that counts towards `maxmemory`.";
    Gauge rsc_redis_memory_max_bytes(node) "Its `maxmemory`. Absent if it has none.";
    Gauge rsc_redis_may_evict(node) "1 if its `maxmemory-policy` can evict shards and group metadata.";
    Gauge rsc_redis_data_at_risk(node, cause)
        "1 if a new stream would be refused (`NO_APPEND_ONLY_FILE`, `EVICTION`), or the master has lost its \
         replicas (`REPLICAS_LOST`). Absent otherwise, and with `redis.allow-data-loss`.";
    Gauge rsc_redis_nearly_full_shards(stream, group)
        "Shards that will refuse new messages if Redis fills up further, because of the backlog or dead \
         letters of `group`. Absent if there are none.";
    Gauge rsc_redis_large_stream_length(node, stream, group, held_by)
        "Messages in one of the five largest streams of a node that is filling up or has full shards. \
         `held_by` is `BACKLOG` or `DEAD_LETTERS` of `group`, `RETENTION_WINDOW`, `NO_RETENTION` or `NOTHING`.";
    Gauge rsc_redis_large_stream_bytes(node, stream, group, held_by)
        "Redis's estimate of the memory that they take. Absent if `MEMORY USAGE` is denied.";
};

const FAULTS: &[Metric] = define! {
    Counter rsc_metadata_loss_detected_total()
        "Heartbeats showing that Redis lost writes, for example by a `metadataVersion` above the \
         stored one.";
    Counter rsc_correction_started_total() "Metadata corrections started.";
    Counter rsc_correction_restarted_total() "Metadata corrections restarted after further loss.";
    Counter rsc_metadata_version_regression_total()
        "Loads of metadata older than this instance's last commit. If Redis has replicas, lost \
         lease renewals alone do not count.";
    Counter rsc_metadata_missing_total() "Transactions that found no metadata.";
    Counter rsc_metadata_corrupt_total()
        "Transactions that found corrupt metadata or an unsupported format version.";
    Counter rsc_metadata_ttl_found_total() "Transactions that found a TTL on the metadata key.";
    Counter rsc_redis_time_behind_total()
        "Times the Redis clock was at least 1 s behind the metadata.";
    Counter rsc_expiry_grace_period_total(cause)
        "Times member expiry was suspended for one lease: `process_paused`, `no_progress`, \
         `clock_jumped`, `version_regressed`, `key_restored`, `metadata_correction`.";
    Counter rsc_invariant_violation_total(invariant)
        "Invariant violations after a decision. Always a bug.";
    Counter rsc_decide_panic_total() "Panics in the state machine. Always a bug.";
    Counter rsc_replica_shortfall_total()
        "Commits acknowledged by fewer replicas than are required.";
    Gauge rsc_redis_missing_replicas(node)
        "How many of the required replicas of a master do not confirm writes. Its streams \
         wait while this is above 0.";
    Gauge rsc_unreplicated_groups()
        "Groups whose last commit has too few replica acknowledgements.";
};

const ACTORS: &[Metric] = define! {
    Gauge rsc_actor_groups() "Group actors in this process.";
    Gauge rsc_actor_queue_depth() "Requests queued for all groups.";
    Gauge rsc_long_polls() "Heartbeats parked until their assignment changes.";
    Counter rsc_actor_restart_total() "Group actors and background jobs restarted after a panic.";
    Counter rsc_txn_total(outcome)
        "Batch transactions: `done`, `deleted`, `not_found`, `busy`, `conflict`, `unavailable`, \
         `missing`, `corrupt`, `panicked`.";
    Histogram rsc_txn_seconds() "Duration of a transaction, including the wait for the mutex.";
    Histogram rsc_txn_batch_commands() "Commands per transaction.";
    Counter rsc_txn_commit_total(outcome)
        "Commit attempts: `applied`, `conflict`, `unknown`, `not_applied`.";
    Counter rsc_index_refresh_total(outcome) "Reads of the group index: `done`, `failed`.";
    Counter rsc_stream_read_total(query, outcome)
        "Uncached monitoring queries (`offsets`, `messages`, `search`, `history`, `ordering`, \
         `pending`). Outcomes: `done`, `failed`, `overloaded`.";
};

const STORE: &[Metric] = define! {
    Histogram rsc_store_command_seconds(command)
        "Duration of a Redis call, including connecting. `lock_and_load` acquires the group mutex.";
    Counter rsc_store_lock_total(outcome)
        "Attempts to lock and load a group: `unchanged`, `changed`, `loaded`, `missing`, \
         `wrong_type`, `busy` (held by another instance), `unavailable`, `rejected`, `unexpected`.";
    Counter rsc_store_commit_total(operation, outcome)
        "Metadata writes (`full`, `partial`, `lease_only`, `renew_leases`, `create`, `delete`). \
         Outcomes: `applied`, `declined`, `conflict_*`, `unknown`, `not_applied`.";
    Counter rsc_store_history_failed_total() "Commits whose history entry could not be written.";
    Counter rsc_store_script_resent_total(command) "Scripts sent again after `NOSCRIPT`.";
    Counter rsc_store_ttl_removed_total() "Commits that removed a TTL from the metadata key.";
    Counter rsc_redis_connect_total(outcome) "Connection attempts: `connected`, `failed`.";
};

#[cfg(test)]
mod tests;
