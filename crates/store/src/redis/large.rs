//! Remembers which messages are too large to read again (protocol: "Lag and message flow").

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redis::Value;
use rsc_redis::{CommandError, ConnectionRole};

use super::RedisStore;
use super::reply::{row, text};
use super::scripts::Script;
use crate::api::types::StoreError;

const MAX_NOTES: usize = 10_000;
/// The size of a very long shard does not show every removal, so a note must end by itself.
const NOTE_TTL: Duration = Duration::from_secs(3_600);

/// The note of `large.lua` for each shard key, and when the shard first got one.
#[derive(Debug, Default)]
pub(super) struct Notes(Mutex<HashMap<String, (Instant, String)>>);

impl Notes {
    fn get(&self, key: &str) -> String {
        let mut notes = self.0.lock();
        if notes.get(key).is_some_and(|(since, _)| since.elapsed() > NOTE_TTL) {
            notes.remove(key);
        }
        notes.get(key).map(|(_, note)| note.clone()).unwrap_or_default()
    }

    fn set(&self, key: &str, note: String) {
        let mut notes = self.0.lock();
        if note.is_empty() {
            notes.remove(key);
        } else if let Some((_, stored)) = notes.get_mut(key) {
            *stored = note;
        } else {
            notes.retain(|_, (since, _)| since.elapsed() <= NOTE_TTL);
            if notes.len() < MAX_NOTES {
                notes.insert(key.to_owned(), (Instant::now(), note));
            }
        }
    }
}

impl RedisStore {
    /// Runs a script that includes `large.lua` on the shard `keys[0]`.
    pub(super) async fn run_with_note(
        &self,
        role: ConnectionRole,
        script: &'static Script,
        keys: &[&str],
        arguments: &[&[u8]],
    ) -> Result<Value, StoreError> {
        let shard = keys.first().copied().unwrap_or_default();
        let before = self.large_messages.get(shard);
        let arguments = [arguments, &[before.as_bytes()]].concat();
        let reply = self.run_on(role, script, keys, &arguments).await.map_err(CommandError::into_error)?;
        let [reply, note] = row(reply)?;
        let note = text(note)?;
        if note != before {
            self.large_messages.set(shard, note);
        }
        Ok(reply)
    }
}
