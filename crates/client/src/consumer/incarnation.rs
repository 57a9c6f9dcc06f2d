//! The IDs under which a consumer sends heartbeats, and how long it guards them (protocol: "Restarts").

use std::io;
use std::path::Path;
use std::time::Duration;

use rsc_protocol::heartbeat::MAX_COUNTER;
use rsc_protocol::{GroupKey, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, RevokingReport, Status};

use super::identity_file::{IdentityFile, Role, StoredIds};
use crate::clock::wall_millis;

/// The sequences set aside for each process, which last for two years at 1,000 heartbeats a second.
const SEQUENCES_PER_START: u64 = 1 << 36;
/// Stored IDs are given up after this many `RETRY` responses in a row.
const MAX_RETRIES: u64 = 3;

/// One consumer's IDs. They stay the same when it leaves its group and joins again.
pub(crate) struct Incarnation {
    group: GroupKey,
    pub(crate) member_id: String,
    pub(crate) instance_id: String,
    /// The sequence of the last heartbeat, or the one to start from.
    pub(crate) sequence: u64,
    file: Option<IdentityFile>,
    /// Whether the IDs are a dead process's, and the coordinator has not yet accepted them from us.
    is_resume_unconfirmed: bool,
    /// Whether the coordinator may be keeping shards from other members for us.
    may_own_shards: bool,
}

impl Incarnation {
    /// Creates an incarnation that no later process can resume.
    pub(super) fn new(group: GroupKey, member_id: String) -> Self {
        Incarnation {
            group,
            member_id,
            instance_id: random_instance_id(),
            sequence: wall_millis(),
            file: None,
            is_resume_unconfirmed: false,
            may_own_shards: false,
        }
    }

    /// Resumes a dead process's incarnation, or stores a new one with `member_id`. Blocks.
    pub(super) fn with_state_dir(group: GroupKey, member_id: String, directory: &Path, role: Role) -> Self {
        Self::resume_or_store(group.clone(), member_id.clone(), directory, role).unwrap_or_else(|error| {
            warn_unusable(&group, directory, &error);
            Incarnation::new(group, member_id)
        })
    }

    fn resume_or_store(group: GroupKey, member_id: String, directory: &Path, role: Role) -> io::Result<Self> {
        let (mut file, stored) = IdentityFile::acquire(directory, role)?;
        let mut incarnation = Incarnation::new(group, member_id);
        if let Some(stored) = stored.filter(|ids| ids.first_sequence <= MAX_COUNTER - 2 * SEQUENCES_PER_START)
        {
            incarnation.member_id = stored.member_id;
            incarnation.instance_id = stored.instance_id;
            incarnation.sequence = stored.first_sequence + SEQUENCES_PER_START;
            incarnation.is_resume_unconfirmed = true;
        }
        file.write(incarnation.ids())?;
        let member = &incarnation.member_id;
        log!(info, incarnation.group, member, file = %file.path().display(), resumed = incarnation.is_resume_unconfirmed, "identity stored");
        incarnation.file = Some(file);
        Ok(incarnation)
    }

    fn ids(&self) -> StoredIds {
        StoredIds {
            member_id: self.member_id.clone(),
            instance_id: self.instance_id.clone(),
            first_sequence: self.sequence,
        }
    }

    pub(crate) fn on_request(&mut self, request: &HeartbeatRequest) {
        self.sequence = request.sequence.unwrap_or(self.sequence);
        self.may_own_shards = true;
    }

    pub(crate) fn on_response(&mut self, request: &HeartbeatRequest, response: &HeartbeatResponse) {
        if response.status == Status::Ok {
            self.is_resume_unconfirmed = false;
            let has_left = request.member_epoch == HeartbeatEpoch::LEAVE
                && request.owned_shards.is_empty()
                && request.revoking_shards.iter().all(RevokingReport::is_finished);
            self.may_own_shards = !has_left;
            if request.member_epoch != HeartbeatEpoch::LEAVE
                && let Some(file) = &mut self.file
            {
                file.refresh(Duration::from_millis(response.assignment_lease_ms));
            }
        }
    }

    /// Takes a new instance ID if the coordinator refuses the stored one, and returns whether it did.
    ///
    /// That happens if another process has used the member ID since, or if the file was rolled back.
    /// `retries` is the number of `RETRY` responses in a row.
    pub(crate) fn replace_if_refused(&mut self, status: Status, retries: u64) -> bool {
        if !self.is_resume_unconfirmed || (status != Status::InvalidRequest && retries < MAX_RETRIES) {
            return false;
        }
        log!(
            warn,
            self.group,
            member = self.member_id,
            "stored identity refused; its shards wait for the lease"
        );
        self.is_resume_unconfirmed = false;
        self.instance_id = random_instance_id();
        let ids = self.ids();
        if let Some(file) = &mut self.file
            && let Err(error) = file.write(ids)
        {
            warn_unusable(&self.group, file.path(), &error);
        }
        true
    }
}

impl Drop for Incarnation {
    /// Handlers and the threads that they started can outlive the consumer, and only the end of the
    /// process proves that they have stopped. After a confirmed leave there is nothing to take over.
    fn drop(&mut self) {
        match self.file.take() {
            Some(file) if self.may_own_shards => file.keep_locked(),
            Some(file) => file.release(),
            None => {}
        }
    }
}

fn random_instance_id() -> String {
    uuid::Uuid::new_v4().simple().to_string()
}

fn warn_unusable(group: &GroupKey, path: &Path, error: &io::Error) {
    log!(warn, group, path = %path.display(), %error, "cannot use state_dir; restarts wait for the lease");
}
