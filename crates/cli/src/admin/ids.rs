//! Parses the options that name one message or dead letter.

use rsc_client::message_id;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::search::MessageRef;

use crate::admin::error::{CommandError, CommandResult};

/// The value of `--id`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum GivenId {
    /// A message ID, as applications know it.
    Message(MessageRef),
    /// An entry ID, as logs and commands print it beside its shard.
    Entry(EntryId),
}

impl GivenId {
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        if let Some(message) = message_id::parse(text) {
            return Ok(GivenId::Message(message));
        }
        text.parse().map(GivenId::Entry).map_err(
            |_| "expected a message ID such as 1700000000000-0@3, or an entry ID such as 1700000000000-0",
        )
    }

    /// Returns the message that this ID names together with the value of `--shard`.
    pub(crate) fn locate(self, shard: Option<u32>) -> CommandResult<MessageRef> {
        match (self, shard) {
            (GivenId::Entry(id), Some(shard_index)) => Ok(MessageRef { id, shard_index }),
            (GivenId::Entry(id), None) => {
                let error = CommandError::usage(format!("the entry ID {id} does not name a shard"));
                Err(error.with_hint("add --shard"))
            }
            (GivenId::Message(MessageRef { shard_index, .. }), Some(shard)) if shard != shard_index => {
                Err(CommandError::usage(format!("--id names shard {shard_index}, but --shard is {shard}")))
            }
            (GivenId::Message(message), _) => Ok(message),
        }
    }
}

/// Parses the ID of an entry in a dead-letter stream.
pub(crate) fn parse_dead_letter_id(text: &str) -> Result<EntryId, &'static str> {
    match GivenId::parse(text) {
        Ok(GivenId::Entry(id)) => Ok(id),
        Ok(GivenId::Message(_)) => {
            Err("this is a message's ID, and its dead letter has another one; see rsc dlq list, or use --key")
        }
        Err(_) => Err("expected a dead letter's ID, such as 1700000000000-0"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_and_shard_must_name_one_message() {
        let locate = |id, shard| GivenId::parse(id).unwrap().locate(shard).map_err(|error| error.message);
        let message = MessageRef { id: EntryId { milliseconds: 5, sequence: 1 }, shard_index: 3 };
        for (id, shard) in [("5-1@3", None), ("5-1@3", Some(3)), ("5-1", Some(3))] {
            assert_eq!(locate(id, shard), Ok(message));
        }
        assert_eq!(locate("5-1@3", Some(2)).unwrap_err(), "--id names shard 3, but --shard is 2");
        assert_eq!(locate("5-1", None).unwrap_err(), "the entry ID 5-1 does not name a shard; add --shard");
        for text in ["5-1@", "@3", "5@3", "5-1@3@3", "5-1@-1", "5-1@4294967296"] {
            assert!(GivenId::parse(text).is_err(), "{text}");
        }
    }
}
