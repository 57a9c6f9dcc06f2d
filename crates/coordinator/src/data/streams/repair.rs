//! Recreates missing shard keys and Redis consumer groups.

use std::collections::BTreeMap;
use std::sync::Arc;

use rsc_actors::error::{CoordinatorError, InDoubt, Result};
use rsc_actors::storage::catalog::Catalog;
use rsc_actors::storage::provision::provision;
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::keys::shard_key;
use rsc_protocol::lag::{GroupRepair, RepairRequest, RepairResponse};
use rsc_protocol::names::check_stream_prefix;
use rsc_protocol::plan::PlanLimit;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::{MutexToken, PendingOperation, PendingWork, ShardSample};
use serde_json::json;

use crate::admin::plan::Coverage;
use crate::admin::validate::check_request;
use crate::data::{DataOperations, pending};
use crate::metrics;
use crate::stream::groups::load_stream_groups;
use crate::stream::samples::sample_now;
use crate::stream::{absent_groups, stream_lock};

impl DataOperations {
    /// Recreates a stream's missing shard keys and Redis consumer groups, starting at ID 0.
    ///
    /// # Errors
    /// `STREAM_NOT_FOUND`, or `REDIS_STREAM_PROVISIONING_FAILED` if a key is not a stream. See also
    /// protocol: "HTTP API".
    pub async fn repair_shards(
        self: &Arc<Self>,
        prefix: &str,
        request: RepairRequest,
    ) -> Result<RepairResponse> {
        check_stream_prefix(prefix).map_err(CoordinatorError::from_validation)?;
        check_request(&request.requested_by, Some(&request.reason))?;
        self.storage.messages()?;
        if request.dry_run {
            let groups = load_stream_groups(&self.catalog, prefix).await?;
            let plan = plan(&self.catalog, prefix).await?;
            let limit = coverage(prefix, &groups, &plan).plan(&self.storage).await?;
            return Ok(RepairResponse { confirm_with: Some(limit.into()), ..plan });
        }
        let in_doubt = Some(InDoubt::Repair(prefix.to_owned()));
        let data = Arc::clone(self);
        let prefix = prefix.to_owned();
        self.tasks.run_detached(in_doubt, async move { lock_and_repair(&data, &prefix, request).await }).await
    }
}

/// Repairs under the stream mutex, so that it does not recreate a key that a scale-in deletes.
async fn lock_and_repair(
    data: &DataOperations,
    prefix: &str,
    request: RepairRequest,
) -> Result<RepairResponse> {
    let RepairRequest { requested_by, reason, plan: confirmed, .. } = request;
    let operation = PendingOperation { work: PendingWork::Repair, requested_by, reason };
    let in_doubt = InDoubt::Repair(prefix.to_owned());
    let work = |token| apply(&data.catalog, prefix, token, confirmed.as_ref());
    let result = pending::run(data, prefix, &operation, in_doubt, work).await;
    metrics::admin_operation("repair", &result);
    let PendingOperation { requested_by, reason, .. } = &operation;
    match &result {
        Ok(done) => {
            tracing::info!(prefix, groups = done.groups.len(), requested_by, reason, "repaired shards")
        }
        Err(error) => error.log_admin_failure("repair", prefix, requested_by),
    }
    result
}

/// Creates what is missing while `token` holds the stream mutex.
pub(crate) async fn apply(
    catalog: &Catalog,
    prefix: &str,
    token: MutexToken,
    confirmed: Option<&PlanLimit>,
) -> Result<RepairResponse> {
    let plan = plan(catalog, prefix).await?;
    let groups = load_stream_groups(catalog, prefix).await?;
    // A request that changes nothing may be the repetition of one whose reply was lost.
    if !plan.groups.is_empty() {
        coverage(prefix, &groups, &plan).check(&catalog.storage, confirmed).await?;
    }
    let layout = groups.iter().map(|group| group.ordering.layout).max_by_key(|layout| layout.epoch);
    for (repaired, GroupRepair { consumer_group, shards, .. }) in plan.groups.iter().enumerate() {
        let key = GroupKey::new(prefix, consumer_group).map_err(CoordinatorError::from_validation)?;
        let renewed = stream_lock::renew(&catalog.storage, prefix, &token).await;
        // Once a group has been repaired, a failure no longer means that nothing has changed.
        let in_doubt = (repaired > 0).then(|| InDoubt::Repair(prefix.to_owned()));
        renewed.map_err(|error| error.with_in_doubt(in_doubt))?;
        let created = provision(&catalog.storage, &key, shards, layout).await;
        created.map_err(|error| error.with_in_doubt(InDoubt::Repair(prefix.to_owned())))?;
    }
    if !plan.created_shards.is_empty() {
        let names: Vec<String> = groups.iter().map(|group| group.key.consumer_group().to_owned()).collect();
        let shards = ShardSet::from(0..layout.map_or(0, |layout| layout.shard_count));
        let extended = absent_groups::extend_deleted(&catalog.storage, prefix, &names, &shards).await;
        extended.map_err(|error| error.with_in_doubt(InDoubt::Repair(prefix.to_owned())))?;
    }
    Ok(RepairResponse { dry_run: false, ..plan })
}

/// Ties a plan to what it recreates. The number of messages to read may grow.
fn coverage<'a>(prefix: &'a str, groups: &'a [Group], plan: &RepairResponse) -> Coverage<'a> {
    let missing: BTreeMap<_, _> =
        plan.groups.iter().map(|group| (&group.consumer_group, &group.shards)).collect();
    Coverage {
        prefix,
        groups: groups.iter().collect(),
        operation: json!(["repair", plan.created_shards, missing]),
        removes_messages: false,
    }
}

async fn plan(catalog: &Catalog, prefix: &str) -> Result<RepairResponse> {
    let groups = load_stream_groups(catalog, prefix).await?;
    if groups.is_empty() {
        return Err(CoordinatorError::no_stream(prefix));
    }
    let mut plan = RepairResponse {
        stream_prefix: prefix.to_owned(),
        dry_run: true,
        created_shards: ShardSet::new(),
        groups: Vec::new(),
        confirm_with: None,
    };
    // An unfinished creation provisions its own shards.
    let groups: Vec<&Group> = groups.iter().filter(|group| !group.provisioning_pending).collect();
    let shards: ShardSet =
        groups.iter().flat_map(|group| group.read_set().iter().collect::<Vec<_>>()).collect();
    let samples = sample_now(catalog.storage.messages()?, prefix, &shards, &[]).await;
    let samples =
        samples.map_err(|error| CoordinatorError::store_logged(&error, "inspect shards", prefix))?;
    for group in groups {
        let name = group.key.consumer_group();
        let mut repair =
            GroupRepair { consumer_group: name.to_owned(), shards: ShardSet::new(), messages: 0 };
        for (shard, sample) in samples.iter().filter(|(shard, _)| group.read_set().contains(**shard)) {
            match sample {
                ShardSample::Stream(stream) if stream.groups.contains_key(name) => continue,
                ShardSample::Stream(stream) => repair.messages += stream.length,
                ShardSample::Absent => plan.created_shards.extend([*shard]),
                ShardSample::OtherType(found) => {
                    let message = format!("key {} holds a {found}, not a stream", shard_key(prefix, *shard));
                    return Err(CoordinatorError::new(ErrorCode::ProvisioningFailed, message)
                        .with_hint("rename or delete the key, then repair again"));
                }
            }
            repair.shards.insert(*shard);
        }
        if !repair.shards.is_empty() {
            plan.groups.push(repair);
        }
    }
    Ok(plan)
}
