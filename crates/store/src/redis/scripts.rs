//! The scripts that do the work on the server, one file each under `src/scripts/`, each but `at_once.lua` with `common.lua`
//! in front of it; those that look into shards have `proof.lua` in between.

use std::sync::LazyLock;

/// One script: its text and the SHA-1 under which the server knows it.
#[derive(Debug)]
pub(super) struct Script {
    /// What metrics and error texts call it.
    pub(super) name: &'static str,
    /// The whole text that the server runs.
    pub(super) source: &'static str,
    /// SHA-1 of the text, in hexadecimal.
    pub(super) sha: String,
}

impl Script {
    fn new(name: &'static str, source: &'static str) -> Self {
        Script { name, source, sha: ::redis::Script::new(source).get_hash().to_owned() }
    }
}

/// Every script there is.
#[derive(Debug)]
pub(super) struct Scripts {
    /// Takes a group's mutex and returns what is stored.
    pub(super) lock_and_load: Script,
    /// Writes a group under its mutex.
    pub(super) commit: Script,
    /// Renews leases while nobody holds the mutex.
    pub(super) renew_leases: Script,
    /// Creates a group's key and keeps the mutex.
    pub(super) create: Script,
    /// Deletes a group's key and leaves a tombstone.
    pub(super) delete: Script,
    /// Reads a group without the mutex.
    pub(super) read: Script,
    /// Takes the mutex of a stream prefix.
    pub(super) lock: Script,
    /// Gives a mutex back.
    pub(super) unlock: Script,
    /// Extends a mutex.
    pub(super) extend_lock: Script,
    /// Proves a shard empty.
    pub(super) check_drained: Script,
    /// Deletes a shard that it proves empty.
    pub(super) delete_shard: Script,
    /// Tells the time of the server that holds a shard.
    pub(super) shard_time: Script,
    /// Shows what a shard's key holds.
    pub(super) view: Script,
    /// Names what the user may not do.
    pub(super) acl_probe: Script,
    /// Tells which calls the user may not make.
    pub(super) acl_check: Script,
}

impl Scripts {
    /// All of them, for loading them into a server at once.
    pub(super) fn all(&self) -> [&Script; 15] {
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
            &self.check_drained,
            &self.delete_shard,
            &self.shard_time,
            &self.view,
            &self.acl_probe,
            &self.acl_check,
        ]
    }
}

macro_rules! script {
    ($name:literal $(, $between:literal)?) => {
        Script::new(
            $name,
            concat!(
                include_str!("../scripts/common.lua"),
                "\n",
                $(include_str!(concat!("../scripts/", $between, ".lua")), "\n",)?
                include_str!(concat!("../scripts/", $name, ".lua"))
            ),
        )
    };
}

/// The scripts, hashed once.
pub(super) static SCRIPTS: LazyLock<Scripts> = LazyLock::new(|| Scripts {
    lock_and_load: script!("enter"),
    commit: script!("commit"),
    renew_leases: Script::new("at_once", include_str!("../scripts/at_once.lua")),
    create: script!("create"),
    delete: script!("delete"),
    read: script!("read"),
    lock: script!("lock"),
    unlock: script!("release"),
    extend_lock: script!("renew"),
    check_drained: script!("prove_empty", "proof"),
    delete_shard: script!("delete_shard", "proof"),
    shard_time: script!("shard_time"),
    view: script!("view", "proof"),
    acl_probe: script!("rights"),
    acl_check: script!("may"),
});
