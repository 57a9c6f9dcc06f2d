//! The last writes of a large group (protocol 2): who remembers one of them reads what was written since, and not the whole record.
//!
//! Each write has a field `write:<liveRevision modulo 32>`, a line for each: its `writeId`, that of the write before, and the names of the
//! members' fields it has set or removed. One that writes the whole group, or is not told of, ends the chain.

use std::collections::BTreeSet;

use rsc_protocol::heartbeat::MAX_COUNTER;
use rsc_protocol::{LAYOUT_VERSION, SCHEMA_VERSION};

use crate::partial::{self, GROUP_FIELD, MEMBER_FIELD_PREFIX};
use crate::record::{self, LIVE_FIELD_PREFIX, Loaded};
use crate::settings::Settings;
use crate::write::{RawFields, Stamp, Write, WriteKind};

/// How many are remembered.
pub const REMEMBERED_WRITES: u64 = 32;
/// Fields that every write sets, or that tell whether it can be read. `enter.lua` has the same list.
const ALWAYS: [&str; 6] =
    ["revision", "liveRevision", "writeId", "schemaVersion", "layoutVersion", "updatedAt"];

/// What was written since a remembered stamp.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Fields as they are now.
    pub fields: RawFields,
    /// Fields that are gone.
    pub removed: Vec<String>,
}

/// The field of the write that has made this live revision.
fn slot(live_revision: u64) -> String {
    format!("write:{}", live_revision % REMEMBERED_WRITES)
}

/// Whether a record has any such field.
#[must_use]
pub fn are_in(fields: &RawFields) -> bool {
    fields.keys().any(|name| name.starts_with("write:"))
}

/// Every such field.
pub fn slots() -> impl Iterator<Item = String> {
    (0..REMEMBERED_WRITES).map(slot)
}

/// What is remembered of `write`, which made `after` of `before`.
pub(crate) fn entry(write: &Write, before: &Stamp, after: &Stamp) -> (String, String) {
    let mut text = after.write_id.clone();
    let members: &[(String, String)] = match &write.kind {
        WriteKind::Structural { .. } => return (slot(after.live_revision), text),
        WriteKind::Partial { members, .. } => members,
        WriteKind::LeaseOnly => &[],
    };
    text.push('\n');
    text.push_str(&before.write_id);
    let mut add = |prefix: &str, name: &str| {
        text.push('\n');
        text.push_str(prefix);
        text.push_str(name);
    };
    if write.revision().is_some() {
        add(GROUP_FIELD, "");
    }
    for (id, _) in members {
        add(MEMBER_FIELD_PREFIX, id);
        add(LIVE_FIELD_PREFIX, id);
    }
    for id in write.live.iter().map(|(id, _)| id).chain(&write.removed_live) {
        add(LIVE_FIELD_PREFIX, id);
    }
    let names = members.len() * 2 + write.live.len() + write.removed_live.len();
    let lines = 2 + usize::from(write.revision().is_some()) + names;
    if text.split('\n').count() != lines {
        // Another implementation has let somebody in whose id breaks lines.
        text.clone_from(&after.write_id);
    }
    (slot(after.live_revision), text)
}

/// What *enter* returns of `fields` to who remembers `known`: `None` where the last writes do not tell.
#[must_use]
pub fn written_since(fields: &RawFields, known: &Stamp) -> Option<Changes> {
    let now = record::stamp(fields).ok()?;
    let writes = now.live_revision.checked_sub(known.live_revision)?;
    if writes == 0 || writes > REMEMBERED_WRITES {
        return None;
    }
    let mut names: BTreeSet<&str> = ALWAYS.into();
    let mut write_id = known.write_id.as_str();
    for live_revision in known.live_revision + 1..=now.live_revision {
        let mut lines = std::str::from_utf8(fields.get(&slot(live_revision))?).ok()?.split('\n');
        let own = lines.next()?;
        if lines.next()? != write_id {
            return None;
        }
        names.extend(lines);
        write_id = own;
    }
    if write_id != now.write_id {
        return None;
    }
    let mut changes = Changes::default();
    for name in names {
        match fields.get(name) {
            Some(value) => drop(changes.fields.insert(name.to_owned(), value.clone())),
            None => changes.removed.push(name.to_owned()),
        }
    }
    Some(changes)
}

impl Loaded {
    /// Takes in what others have written since: the same as loading all of it. The members concerned; `None`: this record must be
    /// forgotten, and loaded anew.
    pub fn take_in(&mut self, changes: &Changes, settings: &Settings) -> Option<Vec<String>> {
        let Changes { fields, removed } = changes;
        let is = |name: &str, most: u64| {
            let text = std::str::from_utf8(fields.get(name)?).ok()?;
            text.parse::<u64>().ok().filter(|number| *number <= most)
        };
        let stamp = record::stamp(fields).ok()?;
        is("schemaVersion", SCHEMA_VERSION)?;
        is("layoutVersion", LAYOUT_VERSION)?;
        is("liveRevision", MAX_COUNTER)?;
        // Who has synchronised is told by more than the members' own fields.
        if self.group.metadata_correction.is_some() {
            return None;
        }
        if fields.contains_key(GROUP_FIELD) {
            let overlay = self.overlay.take();
            self.overlay = Some(partial::lay_over(&mut self.group, overlay, fields, settings).ok()?);
        }
        if self.group.store_revision != stamp.revision || self.group.metadata_correction.is_some() {
            return None;
        }
        record::take_updated_at(&mut self.group, fields).ok()?;
        let live = |name: &String| name.strip_prefix(LIVE_FIELD_PREFIX).map(str::to_owned);
        let ids: Vec<String> = fields.keys().chain(removed).filter_map(live).collect();
        let is_known = |name: &String| {
            live(name).is_some_and(|id| {
                self.group.members.contains_key(&id)
                    && !fields.contains_key(&format!("{MEMBER_FIELD_PREFIX}{id}"))
            })
        };
        if removed.iter().any(is_known) {
            return None;
        }
        self.stray_live.retain(|id| !ids.contains(id));
        self.stray_live.extend(record::merge_live(&mut self.group, fields));
        self.stray_live.sort_unstable();
        self.stamp = stamp;
        Some(ids)
    }
}
