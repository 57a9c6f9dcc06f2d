//! The Lua scripts in `lua/`. Each file documents its keys, arguments and reply.
//!
//! Redis scripts cannot import each other, so shared code is prepended at compile time.

use std::sync::LazyLock;

use rsc_protocol::ordering::RAISE_FENCE_LUA;

#[derive(Debug)]
pub(super) struct Script {
    /// The label for metrics and spans.
    pub(super) name: &'static str,
    pub(super) source: &'static str,
    /// Hexadecimal SHA-1 of `source`, for `EVALSHA`.
    pub(super) sha: String,
}

impl Script {
    fn new(name: &'static str, source: &'static str) -> Self {
        Script { name, source, sha: redis::Script::new(source).get_hash().to_owned() }
    }
}

#[derive(Debug)]
pub(super) struct Scripts {
    pub(super) lock_and_load: Script,
    pub(super) commit: Script,
    pub(super) renew_leases: Script,
    pub(super) create: Script,
    pub(super) delete: Script,
    pub(super) read: Script,
    pub(super) lock: Script,
    pub(super) unlock: Script,
    pub(super) extend_lock: Script,
    pub(super) count_range: Script,
    pub(super) move_cursor: Script,
    pub(super) check_drained: Script,
    pub(super) delete_shard: Script,
    pub(super) fence: Script,
    pub(super) shard_time: Script,
    pub(super) view: Script,
    pub(super) sample: Script,
    pub(super) write_when_full: Script,
    pub(super) trim: Script,
    pub(super) delete_stream_key: Script,
    pub(super) length: Script,
    pub(super) acl_probe: Script,
    pub(super) acl_check: Script,
}

impl Scripts {
    pub(super) fn all(&self) -> [&Script; 23] {
        [
            &self.lock_and_load,
            &self.commit,
            &self.renew_leases,
            &self.create,
            &self.delete,
            &self.read,
            &self.lock,
            &self.unlock,
            &self.extend_lock,
            &self.count_range,
            &self.move_cursor,
            &self.check_drained,
            &self.delete_shard,
            &self.fence,
            &self.shard_time,
            &self.view,
            &self.sample,
            &self.write_when_full,
            &self.trim,
            &self.delete_stream_key,
            &self.length,
            &self.acl_probe,
            &self.acl_check,
        ]
    }
}

/// Builds a script from its label and the files to concatenate.
macro_rules! script {
    ($label:literal, [$($file:literal),+]) => {
        Script::new($label, concat!($(include_str!(concat!("lua/", $file, ".lua")), "\n"),+))
    };
}

pub(super) static SCRIPTS: LazyLock<Scripts> = LazyLock::new(|| Scripts {
    lock_and_load: script!("lock_and_load", ["common", "lock_and_load"]),
    commit: script!("commit", ["common", "commit"]),
    renew_leases: script!("renew_leases", ["renew_leases"]),
    create: script!("create", ["common", "create"]),
    delete: script!("delete", ["common", "delete"]),
    read: script!("read", ["common", "read"]),
    lock: script!("lock", ["common", "lock"]),
    unlock: script!("unlock", ["common", "unlock"]),
    extend_lock: script!("extend_lock", ["common", "extend_lock"]),
    count_range: script!("count_range", ["count_range"]),
    move_cursor: script!("move_cursor", ["move_cursor"]),
    check_drained: script!("check_drained", ["common", "drain", "check_drained"]),
    delete_shard: script!("delete_shard", ["common", "drain", "delete_shard"]),
    fence: Script::new(
        "fence",
        [RAISE_FENCE_LUA, include_str!("lua/drain.lua"), include_str!("lua/fence.lua")].concat().leak(),
    ),
    shard_time: script!("shard_time", ["common", "shard_time"]),
    view: script!("view", ["common", "drain", "view"]),
    sample: script!("sample", ["drain", "sample"]),
    write_when_full: script!("write_when_full", ["common", "write_when_full"]),
    trim: script!("trim", ["common", "drain", "trim"]),
    delete_stream_key: script!("delete_stream_key", ["common", "drain", "delete_stream_key"]),
    length: script!("length", ["common", "drain", "length"]),
    acl_probe: script!("acl_probe", ["common", "acl_probe"]),
    acl_check: script!("acl_check", ["common", "acl_check"]),
});
