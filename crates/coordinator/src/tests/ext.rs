//! Connects the `rsc-testkit` fixtures to an in-process coordinator.

use std::sync::Arc;
use std::time::Duration;

use redis::streams::StreamRangeReply;
use rsc_protocol::keys::Keys;
use rsc_protocol::{GroupKey, HeartbeatResponse, Status};
use rsc_store::{RedisSettings, RedisStore};
use rsc_testkit::{DEADLINE, MemberState, RedisServer};
use serde_json::Value;

use super::MUTEX_TTL;
use crate::Coordinator;
use rsc_actors::error::Result;

pub(crate) trait MemberExt {
    /// Sends the next heartbeat and applies the response.
    async fn heartbeat(&mut self, coordinator: &Coordinator, group: &GroupKey) -> Result<HeartbeatResponse>;

    /// Like [`Self::heartbeat`], but asserts that the status is `OK`.
    async fn heartbeat_ok(&mut self, coordinator: &Coordinator, group: &GroupKey) -> HeartbeatResponse {
        let response = self.heartbeat(coordinator, group).await.unwrap();
        assert_eq!(response.status, Status::Ok, "{}", response.reason);
        response
    }
}

impl MemberExt for MemberState {
    async fn heartbeat(&mut self, coordinator: &Coordinator, group: &GroupKey) -> Result<HeartbeatResponse> {
        let request = self.request();
        let response = coordinator.heartbeat(group, &self.id, request).await?;
        self.apply(&response);
        Ok(response)
    }
}

pub(crate) trait RedisServerExt {
    fn store_settings(&self) -> RedisSettings;

    fn run<T: redis::FromRedisValue>(&self, command: &redis::Cmd) -> T;

    fn store(&self) -> Arc<RedisStore> {
        Arc::new(RedisStore::new(&self.store_settings()).unwrap())
    }

    fn store_with(&self, mutex_ttl: Duration) -> Arc<RedisStore> {
        Arc::new(RedisStore::new(&RedisSettings { mutex_ttl, ..self.store_settings() }).unwrap())
    }

    /// Returns a store whose commits wait for one replica.
    fn replicated_store(&self) -> Arc<RedisStore> {
        // A replica on a busy machine gets a quarter of this.
        let command_timeout = Duration::from_secs(4);
        let settings = RedisSettings { wait_replicas: Some(1), command_timeout, ..self.store_settings() };
        Arc::new(RedisStore::new(&settings).unwrap())
    }

    fn dump_metadata(&self, group: &GroupKey) -> Vec<u8> {
        self.run(redis::cmd("DUMP").arg(Keys::default().metadata(group)))
    }

    /// Deletes the metadata key and returns its dump.
    fn take_metadata(&self, group: &GroupKey) -> Vec<u8> {
        let dump = self.dump_metadata(group);
        self.run::<()>(redis::cmd("DEL").arg(Keys::default().metadata(group)));
        dump
    }

    fn restore_metadata(&self, group: &GroupKey, dump: &[u8]) {
        self.run(redis::cmd("RESTORE").arg(Keys::default().metadata(group)).arg(0).arg(dump).arg("REPLACE"))
    }

    /// Returns the metadata versions of the history entries that increment it, oldest first.
    fn versions(&self, group: &GroupKey) -> Vec<u64> {
        let history: StreamRangeReply =
            self.run(redis::cmd("XRANGE").arg(Keys::default().history(group)).arg("-").arg("+"));
        let keeps_version = |transition: &Value| {
            let kind = transition["type"].as_str();
            matches!(kind, Some("GROUP_STABLE" | "CORRECTION_BEGUN" | "CORRECTION_ENDED" | "WARNING"))
        };
        history
            .ids
            .iter()
            .map(|entry| serde_json::from_str::<Value>(&entry.get::<String>("entry").unwrap()).unwrap())
            .filter(|entry| !entry["transitions"].as_array().unwrap().iter().all(keeps_version))
            .map(|entry| entry["metadataVersion"].as_u64().unwrap())
            .collect()
    }
}

impl RedisServerExt for RedisServer {
    fn store_settings(&self) -> RedisSettings {
        let mut settings = RedisSettings::new(self.url());
        settings.mutex_ttl = MUTEX_TTL;
        settings.command_timeout = DEADLINE;
        settings.connection.connect_timeout = DEADLINE;
        settings
    }

    fn run<T: redis::FromRedisValue>(&self, command: &redis::Cmd) -> T {
        command.query(&mut self.blocking_connection()).unwrap()
    }
}
