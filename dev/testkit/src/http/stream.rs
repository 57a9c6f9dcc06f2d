//! Drives the resize API for one stream.

use std::collections::BTreeSet;

use reqwest::StatusCode;
use rsc_protocol::keys::shard_key;
use rsc_protocol::resize::{MigrationResponse, MigrationState, MigrationsResponse, ScalePlan, ScaleResponse};
use rsc_protocol::{ErrorCode, GroupKey};
use serde_json::{Value, json};

use crate::http::api::{Api, Response, encode, group_path, monitoring_path, retry_while_unavailable};
use crate::redis::server::RedisServer;
use crate::wait::wait_until;

/// The body of a scale request.
pub fn scale_body(target: i64) -> Value {
    json!({"targetShardCount": target, "requestedBy": "test", "reason": "load has changed"})
}

/// A stream and the coordinator through which the test manages it.
#[derive(Clone)]
pub struct Stream {
    /// The coordinator that receives the requests.
    pub api: Api,
    /// The stream prefix.
    pub prefix: String,
    /// The stream's groups, sorted by name.
    pub groups: Vec<GroupKey>,
}

impl Stream {
    /// Creates a stream with these groups.
    pub async fn create(api: &Api, prefix: &str, shards: u32, groups: &[&str]) -> Self {
        let mut groups: Vec<GroupKey> =
            groups.iter().map(|name| GroupKey::new(prefix, *name).unwrap()).collect();
        api.create_groups(prefix, shards, &groups).await;
        groups.sort_by(|left, right| left.consumer_group().cmp(right.consumer_group()));
        Stream { api: api.clone(), prefix: prefix.to_owned(), groups }
    }

    /// Sends future requests to another coordinator.
    pub fn connect_to(&mut self, api: &Api) {
        self.api = api.clone();
    }

    /// Returns the first group.
    pub fn group(&self) -> &GroupKey {
        &self.groups[0]
    }

    /// Sends a scale request without checking the response.
    pub async fn try_scale(&self, body: &Value) -> Response {
        self.api.post(&format!("/coord/v1/streams/{}/scale", encode(&self.prefix)), body).await
    }

    /// Starts a migration to `target` shards, adding the fields of `extra` to the request.
    pub async fn scale_with(&self, target: i64, extra: &Value) -> ScaleResponse {
        let mut body = scale_body(target);
        for (field, value) in extra.as_object().unwrap() {
            body[field] = value.clone();
        }
        let response = retry_while_unavailable(async || self.try_scale(&body).await).await;
        response.expect_status(StatusCode::ACCEPTED);
        response.parse()
    }

    /// Starts a migration to `target` shards and returns its id.
    pub async fn scale(&self, target: i64) -> String {
        self.scale_with(target, &json!({})).await.resharding_id
    }

    /// Requests a dry run of a migration.
    pub async fn plan(&self, target: i64) -> ScalePlan {
        let mut body = scale_body(target);
        body["dryRun"] = json!(true);
        let response = retry_while_unavailable(async || self.try_scale(&body).await).await;
        response.expect_status(StatusCode::OK);
        response.parse()
    }

    /// Sends a rollback request without checking the response.
    pub async fn try_roll_back(&self, id: &str) -> Response {
        let path = format!("{}/migrations/{}/rollback", group_path(self.group()), encode(id));
        self.api.post(&path, &json!({"requestedBy": "test", "reason": "no longer needed"})).await
    }

    /// Starts rolling back a migration.
    pub async fn roll_back(&self, id: &str) -> MigrationResponse {
        let response = retry_while_unavailable(async || self.try_roll_back(id).await).await;
        response.expect_status(StatusCode::ACCEPTED);
        response.parse()
    }

    /// Lists the migrations of `group`.
    pub async fn migrations_of(&self, group: &GroupKey) -> MigrationsResponse {
        let response = self.api.get_with_retries(&format!("{}/migrations", monitoring_path(group))).await;
        response.success();
        response.parse()
    }

    /// Fetches a migration from every group that has it.
    pub async fn migration(&self, id: &str) -> Vec<MigrationResponse> {
        let mut rows = Vec::new();
        for group in &self.groups {
            let response =
                self.api.get_with_retries(&format!("{}/migrations/{}", group_path(group), encode(id))).await;
            if response.status != StatusCode::NOT_FOUND {
                response.success();
                rows.push(response.parse());
            }
        }
        rows
    }

    /// Waits until the migration is in `state` in every group.
    pub async fn wait_for(&self, id: &str, state: MigrationState) {
        self.wait_until(&format!("{id} is {state:?}"), id, |row| row.state == state).await;
    }

    /// Waits until the migration satisfies `condition` in every group.
    pub async fn wait_until(
        &self,
        description: &str,
        id: &str,
        condition: impl Fn(&MigrationResponse) -> bool,
    ) {
        let mut last = Vec::new();
        let reached = async || {
            last = self.migration(id).await;
            last.len() == self.groups.len() && last.iter().all(&condition)
        };
        wait_until(description, reached).await;
    }

    /// Waits until the shard fences have the current layout, which is a resize's last immediate write.
    pub async fn wait_until_fenced(&self) {
        for group in &self.groups {
            let path = format!("{}/producer-routing", group_path(group));
            wait_until("the layout is fenced", async || self.api.get(&path).await.json()["fenced"] == true)
                .await;
        }
    }

    /// Returns each group's shard count and active migration id.
    pub async fn counts(&self) -> Vec<(u32, Option<String>)> {
        let mut counts = Vec::new();
        for group in &self.groups {
            let view = self.api.group(group).await;
            counts.push((view.shard_count, view.active_migration));
        }
        counts
    }

    /// Asserts that every group has `count` shards and no active migration.
    pub async fn expect_settled_at(&self, count: u32) {
        for (group, (view, running)) in self.groups.iter().zip(self.counts().await) {
            assert_eq!((view, running), (count, None), "{group}");
        }
    }

    /// Waits until every group has `count` shards and no active migration.
    pub async fn settle_at(&self, count: u32) {
        wait_until("the stream has settled", async || {
            self.counts().await.iter().all(|view| *view == (count, None))
        })
        .await;
    }

    /// The indices of the shard keys that exist.
    pub async fn shard_keys(&self, redis: &RedisServer) -> BTreeSet<u32> {
        let keys: Vec<String> = redis.command(&["KEYS", &format!("{}:*", self.prefix)]).await;
        keys.iter().filter_map(|key| key[self.prefix.len() + 1..].parse().ok()).collect()
    }

    /// The key of a shard.
    pub fn key(&self, shard: u32) -> String {
        shard_key(&self.prefix, shard)
    }

    /// Asserts that scaling to `target` is rejected because the migration `id` is active.
    pub async fn expect_blocked_by(&self, target: i64, id: &str) {
        let message =
            self.try_scale(&scale_body(target)).await.expect_error(ErrorCode::ActiveMigrationExists);
        assert!(message.contains(id), "{message}");
    }
}
