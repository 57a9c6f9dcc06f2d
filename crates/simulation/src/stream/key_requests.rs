//! An operator who retries and skips messages, and skips the backlogs of keys (protocol: "Requests").

use rsc_protocol::key_requests::{BacklogRequest, Disposal, KeyRequest};

use super::fences::entry_id;
use super::world::{GROUPS, StreamWorld};

impl StreamWorld {
    /// Makes a request about a random pending message, or about its key.
    pub(crate) fn make_request(&mut self) {
        let group = self.rng.below(GROUPS.len());
        let cursors =
            self.streams.keys.iter().filter_map(|(shard, stream)| Some((*shard, stream.groups.get(&group)?)));
        let pending: Vec<(u32, u64, u64)> = cursors
            .flat_map(|(shard, cursor)| {
                cursor.pending.iter().map(move |(id, entry)| (shard, *id, entry.count))
            })
            .collect();
        let Some(&(shard, id, attempts)) = pending.get(self.rng.below(pending.len())) else { return };
        match (self.streams.partition_keys.get(&id).cloned(), self.rng.below(5)) {
            (Some(key), 0) => self.skip_backlog(group, &key, &Disposal::Discard),
            (Some(key), 1) => {
                self.skip_backlog(group, &key, &Disposal::DeadLetter { requester: "operator".to_owned() })
            }
            (_, 2) => self.store_request(group, shard, KeyRequest::Retry { id: entry_id(id), attempts }),
            _ => {
                self.handling.skipped_messages.insert((group, id));
                let requester = "operator".to_owned();
                self.store_request(group, shard, KeyRequest::Skip { id: entry_id(id), requester });
            }
        }
    }

    fn skip_backlog(&mut self, group: usize, key: &[u8], disposal: &Disposal) {
        let shards = self.streams.keys.iter().filter(|(_, stream)| stream.groups.contains_key(&group));
        let last_ids: Vec<(u32, u64)> =
            shards.filter_map(|(shard, stream)| Some((*shard, *stream.messages.last()?))).collect();
        for (shard, last_id) in last_ids {
            let request =
                BacklogRequest { key: key.to_vec(), last_id: entry_id(last_id), disposal: disposal.clone() };
            self.handling.backlog_requests.entry((group, shard)).or_default().push(request.clone());
            self.store_request(group, shard, KeyRequest::SkipBacklog(request));
        }
    }

    fn store_request(&mut self, group: usize, shard: u32, request: KeyRequest) {
        self.log(|world| format!("an operator asks {} in shard {shard} to {request}", world.name(group)));
        if let Some(stream) = self.streams.keys.get_mut(&shard) {
            stream.requests.entry(group).or_default().push(request);
        }
    }
}
