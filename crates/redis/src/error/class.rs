//! Classifies the error replies of Redis and Valkey.

/// The cause of an error reply. The coordinator, its tools and the clients all decide by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplyClass {
    /// Another cluster node serves the key.
    Redirected,
    /// The keys of one command are on two nodes, because their slot is being moved.
    SlotMoving,
    /// The cluster has slots without a master, or the node is cut off from the others.
    ClusterDown,
    /// The server is a replica, as after a failover.
    Replica,
    /// The server is loading its data.
    Loading,
    /// A script or a module has been running for longer than `busy-reply-threshold`.
    Busy,
    /// The last snapshot, or the last write to the append-only file, has failed. The server tries again.
    CannotPersist,
    /// Fewer replicas are connected than `min-replicas-to-write`.
    TooFewReplicas,
    /// The server has reached `maxclients`.
    TooManyClients,
    /// The server has ended a blocking command, for example because its role has changed.
    Unblocked,
    /// The server has reached `maxmemory`. Only the caller knows whether waiting is of use.
    OutOfMemory,
    /// The connection is not logged in, or its credentials are wrong.
    LoggedOut,
    /// The user lacks an ACL permission.
    Denied,
    /// The command is unsupported, renamed or disabled.
    UnknownCommand,
    /// Repeating the command does not help. Most of these errors concern its key or its arguments,
    /// such as `WRONGTYPE`, `NOGROUP`, `BUSYGROUP`, `NOSCRIPT` and `CROSSSLOT`. A script's access to a
    /// "non local key" is one too, because the script may already have written.
    Other,
}

/// The phrases, in lower case, of the errors that have no code of their own. Most come from inside a script.
const PHRASES: [(&str, ReplyClass); 11] = [
    ("max number of clients", ReplyClass::TooManyClients),
    ("unknown command", ReplyClass::UnknownCommand),
    ("unknown redis command", ReplyClass::UnknownCommand),
    ("noperm", ReplyClass::Denied),
    ("acl failure in script", ReplyClass::Denied),
    ("the user executing the script", ReplyClass::Denied),
    ("can't run this command", ReplyClass::Denied),
    ("can't access at least one of the keys", ReplyClass::Denied),
    ("while the cluster is down", ReplyClass::ClusterDown),
    ("access a slot not served", ReplyClass::ClusterDown),
    ("access a slot being trimmed", ReplyClass::SlotMoving),
];

impl ReplyClass {
    pub(super) fn of(code: &str, message: &str) -> Self {
        match code {
            "MOVED" | "ASK" => Self::Redirected,
            "TRYAGAIN" => Self::SlotMoving,
            "CLUSTERDOWN" => Self::ClusterDown,
            "READONLY" | "MASTERDOWN" | "REDIRECT" => Self::Replica,
            "LOADING" => Self::Loading,
            "BUSY" => Self::Busy,
            "MISCONF" => Self::CannotPersist,
            "NOREPLICAS" => Self::TooFewReplicas,
            "UNBLOCKED" => Self::Unblocked,
            "OOM" => Self::OutOfMemory,
            "NOAUTH" | "WRONGPASS" => Self::LoggedOut,
            "NOPERM" => Self::Denied,
            "ERR" => Self::of_text(message),
            _ => Self::Other,
        }
    }

    /// Goes by the first phrase, because the server may go on to quote the command's arguments.
    fn of_text(message: &str) -> Self {
        let message = message.to_lowercase();
        let found = PHRASES.iter().filter_map(|(phrase, class)| Some((message.find(phrase)?, *class)));
        found.min_by_key(|(position, _)| *position).map_or(Self::Other, |(_, class)| class)
    }

    /// Returns whether the cause is a state of the server that can end by itself, so that a retry may
    /// succeed.
    #[must_use]
    pub fn is_transient(self) -> bool {
        match self {
            Self::Redirected
            | Self::SlotMoving
            | Self::ClusterDown
            | Self::Replica
            | Self::Loading
            | Self::Busy
            | Self::CannotPersist
            | Self::TooFewReplicas
            | Self::TooManyClients
            | Self::Unblocked => true,
            Self::OutOfMemory | Self::LoggedOut | Self::Denied | Self::UnknownCommand | Self::Other => false,
        }
    }

    /// Returns whether the server currently rejects writes from all users.
    #[must_use]
    pub fn blocks_all_writes(self) -> bool {
        matches!(
            self,
            Self::ClusterDown | Self::Replica | Self::Busy | Self::CannotPersist | Self::TooFewReplicas
        )
    }
}

#[cfg(test)]
mod tests {
    use super::ReplyClass::{self, *};
    use crate::error::{ServerError, SettingNames};

    fn class(message: &str) -> ReplyClass {
        ServerError::parse(message.to_owned(), SettingNames::default()).class()
    }

    #[test]
    fn classifies_errors_inside_and_outside_scripts() {
        for (message, expected, is_transient) in [
            ("MOVED 1 127.0.0.1:7000", Redirected, true),
            ("TRYAGAIN Multiple keys request during rehashing of slot", SlotMoving, true),
            ("ERR Script attempted to access a non local key in a cluster node", Other, false),
            ("CLUSTERDOWN Hash slot not served", ClusterDown, true),
            ("ERR Script attempted to execute a command while the cluster is down", ClusterDown, true),
            ("READONLY You can't write against a read only replica.", Replica, true),
            ("MASTERDOWN Link with MASTER is down", Replica, true),
            ("LOADING Valkey is loading the dataset in memory", Loading, true),
            ("BUSY Redis is busy running a module command.", Busy, true),
            ("MISCONF Errors writing to the AOF file: No space left on device", CannotPersist, true),
            ("NOREPLICAS Not enough good replicas to write.", TooFewReplicas, true),
            ("ERR max number of clients + cluster connections reached", TooManyClients, true),
            ("UNBLOCKED force unblock from blocking operation, instance state changed", Unblocked, true),
            ("OOM command not allowed when used memory > 'maxmemory'.", OutOfMemory, false),
            ("NOAUTH Authentication required.", LoggedOut, false),
            ("NOPERM this user has no permissions to run the 'eval' command", Denied, false),
            ("ERR The user executing the script can't run this command or subcommand", Denied, false),
            ("ERR ACL failure in script: No permissions to access a key", Denied, false),
            ("ERR unknown command 'EVALSHA', with args beginning with: '00'", UnknownCommand, false),
            ("ERR Unknown Redis command called from script", UnknownCommand, false),
            ("BUSYGROUP Consumer Group name already exists", Other, false),
            ("ERR Invalid stream ID specified as stream command argument", Other, false),
        ] {
            let in_redis_7 = format!("{message} script: 1f, on @user_script:8.");
            let in_redis_6 = format!(
                "ERR Error running script (call to f_1f): @user_script:8: @user_script: 8: -{message}"
            );
            for message in [message, &in_redis_7, &in_redis_6] {
                assert_eq!(
                    (class(message), class(message).is_transient()),
                    (expected, is_transient),
                    "{message}"
                );
            }
        }
    }

    #[test]
    fn ignores_the_names_that_a_reply_quotes() {
        assert_eq!(class("NOGROUP No such key 'NOPERM:0' or consumer group 'unknown command'"), Other);
        assert_eq!(class("ERR unknown command 'XACK', with args beginning with: 'NOPERM:0'"), UnknownCommand);
    }
}
