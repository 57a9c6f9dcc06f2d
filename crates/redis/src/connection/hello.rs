//! Overhears which master the sentinels name, for a process that reaches Redis through one address.
//!
//! Sentinels tell each other through a channel on every server, every two seconds. A proxy that sends clients
//! to any server with `role:master` can lead to a former master until they have demoted it.

use std::sync::Arc;

use parking_lot::Mutex;
use redis::aio::{AsyncPushSender, SendError};
use redis::{PushInfo, PushKind};
use tokio::time::Instant;

use super::reconnect::Connection;
use crate::config::address::Address;
use crate::error::CommandError;
use crate::values::text;

/// The channel on which sentinels announce their configuration.
const HELLO_CHANNEL: &str = "__sentinel__:hello";

/// One sentinel's configuration. The newest sorts last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Hello {
    pub(super) epoch: u64,
    /// The master's address, in the form in which a master lists a replica.
    pub(super) master: String,
}

impl Hello {
    fn parse(message: &str) -> Option<Self> {
        // The sentinel's own address, ID and epoch, and the master's name, come first.
        let mut fields = message.rsplit(',');
        let epoch = fields.next()?.parse().ok()?;
        let port = fields.next()?;
        let host = fields.next()?;
        Some(Hello { epoch, master: format!("{host}:{port}") })
    }
}

/// Keeps the newest configuration that has arrived.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inbox(Arc<Mutex<Option<Hello>>>);

impl AsyncPushSender for Inbox {
    fn send(&self, mut push: PushInfo) -> Result<(), SendError> {
        if push.kind == PushKind::Message {
            let hello = push.data.pop().and_then(|message| Hello::parse(&text(message).ok()?));
            let mut newest = self.0.lock();
            *newest = newest.take().max(hello);
        }
        Ok(())
    }
}

/// A subscription to the sentinels' channel, on a connection of its own.
#[derive(Debug)]
pub(super) struct Listener {
    connection: Arc<Connection>,
    inbox: Inbox,
    run_id: String,
    /// The address at which the server has accepted the connection, or why it does not say.
    pub(super) server_address: Result<String, CommandError>,
}

impl Listener {
    /// Subscribes at the address of `beside`.
    pub(super) async fn subscribe(beside: &Connection) -> Result<Self, CommandError> {
        let inbox = Inbox::default();
        let dialer = Arc::new(beside.dialer().for_subscriptions(inbox.clone()));
        let connection = Arc::new(Connection::quiet(dialer, beside.target().clone()));
        let deadline = Instant::now() + beside.connect_timeout();
        let client = connection.command(redis::cmd("CLIENT").arg("INFO"), deadline).await;
        let server_address = client.map(|reply| local_address(&text(reply).unwrap_or_default()));
        connection.command(redis::cmd("SUBSCRIBE").arg(HELLO_CHANNEL), deadline).await?;
        let run_id = connection.last_process().run_id.clone();
        Ok(Listener { connection, inbox, run_id, server_address })
    }

    /// Returns whether it still listens at the server that has `run_id`.
    pub(super) fn is_at(&self, run_id: &str) -> bool {
        self.run_id == run_id && self.connection.peer().is_some()
    }

    pub(super) fn newest(&self) -> Option<Hello> {
        self.inbox.0.lock().clone()
    }
}

/// Returns the `laddr` of a reply to `CLIENT INFO`, without the brackets of an IPv6 address.
fn local_address(client: &str) -> String {
    let address = client.split(' ').find_map(|field| Address::parse(field.strip_prefix("laddr=")?));
    address.map(|Address { host, port }| format!("{host}:{port}")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sentinel_and_server_spell_an_address_alike() {
        let hello = Hello::parse("::1,26379,f00d,9,orders,::1,6380,7");
        assert_eq!(hello, Some(Hello { epoch: 7, master: "::1:6380".to_owned() }));
        assert_eq!(local_address("id=4 addr=[::1]:50000 laddr=[::1]:6380 fd=8"), "::1:6380");
        assert_eq!(Hello::parse("anything else"), None);
    }
}
