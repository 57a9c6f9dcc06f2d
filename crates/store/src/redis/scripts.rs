//! The Lua scripts in `lua/`. Each file documents its keys, arguments and reply.
//!
//! Redis scripts cannot import each other, so shared code is prepended at compile time.

use std::sync::LazyLock;

use rsc_protocol::key_list::KEY_LIST_LUA;
use rsc_protocol::lag::ENTRIES_READ_LUA;
use rsc_protocol::ordering::{RAISE_FENCE_LUA, REDRIVE_LUA};
use rsc_protocol::retained::POLL_RETAINED_LUA;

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

/// Concatenates files from `lua/`.
macro_rules! lua {
    ($($file:literal),+) => {
        concat!($(include_str!(concat!("lua/", $file, ".lua")), "\n"),+)
    };
}

/// Defines [`SCRIPTS`] from the name and source of each script.
macro_rules! scripts {
    ($($name:ident: $source:expr,)+) => {
        #[derive(Debug)]
        pub(super) struct Scripts {
            $(pub(super) $name: Script,)+
        }

        impl Scripts {
            pub(super) fn sources(&self) -> Vec<&'static str> {
                vec![$(self.$name.source),+]
            }
        }

        pub(super) static SCRIPTS: LazyLock<Scripts> =
            LazyLock::new(|| Scripts { $($name: Script::new(stringify!($name), $source),)+ });
    };
}

scripts! {
    lock_and_load: lua!("common", "lock_and_load"),
    commit: lua!("common", "commit"),
    renew_leases: lua!("renew_leases"),
    create: lua!("common", "create"),
    delete: lua!("common", "delete"),
    expire_tombstone: lua!("expire_tombstone"),
    page: lua!("shorten", "page"),
    search: lua!("shorten", "search"),
    read: lua!("common", "read"),
    lock: lua!("common", "lock"),
    unlock: lua!("common", "unlock"),
    extend_lock: lua!("common", "extend_lock"),
    count_range: lua!("count_range"),
    move_cursor: lua!("move_cursor"),
    check_drained: lua!("common", "groups", "drain", "large", "check_drained"),
    delete_shard: lua!("common", "groups", "drain", "large", "delete_shard"),
    fence: [RAISE_FENCE_LUA, lua!("groups", "drain", "envelope", "fence")].concat().leak(),
    scan: lua!("groups", "drain", "envelope", "scan"),
    pending: lua!("groups", "drain", "pending"),
    blocked: [KEY_LIST_LUA, lua!("blocked")].concat().leak(),
    key_view: [KEY_LIST_LUA, lua!("groups", "drain", "large", "envelope", "requests", "key_view")].concat().leak(),
    open_requests: lua!("groups", "drain", "envelope", "requests", "open_requests"),
    add_requests: lua!("groups", "drain", "envelope", "requests", "add_requests"),
    read_mailbox: [KEY_LIST_LUA, lua!("read_mailbox")].concat().leak(),
    edit_mailbox: lua!("common", "edit_mailbox"),
    erase: lua!("groups", "drain", "erase"),
    retained_keys: lua!("retained_keys"),
    poll_retained: POLL_RETAINED_LUA,
    publish: REDRIVE_LUA,
    publish_when_full: [lua!("common", "publish_when_full"), REDRIVE_LUA].concat().leak(),
    mark_full: lua!("common", "mark_full"),
    shard_time: lua!("common", "shard_time"),
    view: [ENTRIES_READ_LUA, lua!("common", "groups", "drain", "large", "measure", "view")].concat().leak(),
    sample: [ENTRIES_READ_LUA, lua!("common", "groups", "drain", "large", "measure", "sample")].concat().leak(),
    write_when_full: lua!("common", "write_when_full"),
    swap_revoked_tokens: lua!("common", "swap_revoked_tokens"),
    trim: lua!("groups", "drain", "large", "retention", "trim"),
    list_delivered: lua!("groups", "drain", "large", "retention", "list_delivered"),
    still_pending: lua!("groups", "drain", "large", "retention", "still_pending"),
    pending_until: lua!("groups", "drain", "large", "retention", "pending_until"),
    delete_acknowledged: lua!("groups", "drain", "large", "retention", "delete_acknowledged"),
    acknowledged: lua!("common", "groups", "drain", "large", "acknowledged"),
    delete_stream_key: lua!("common", "delete_stream_key"),
    destroy_group: lua!("common", "destroy_group"),
    length: lua!("length"),
    acl_probe: lua!("common", "acl_probe"),
    acl_check: lua!("common", "acl_check"),
}
