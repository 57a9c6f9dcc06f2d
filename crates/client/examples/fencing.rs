//! Rejects a write that arrives after its consumer has given up the shard.
//!
//! One consumer receives a message, but its write is delayed. A second consumer takes over and writes
//! with a higher fencing token. The database, here a Redis hash per key, then rejects the first write.
//! The example waits for an unprocessed message, and then ends by itself.
//!
//! ```text
//! cargo run --example fencing -- order-events billing
//! ```
//!
//! Arguments: `[STREAM] [GROUP]`. `README.md` shows how to create the
//! stream and publish the messages.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use redis::aio::MultiplexedConnection;
use rsc_client::consumer::{BoxError, Consumer, Message};

/// In SQL: `UPDATE accounts SET last_order = :id, token = :token WHERE key = :key AND token <= :token`.
const UPDATE_ACCOUNT: &str = r"
local account, token, id = KEYS[1], ARGV[1], ARGV[2]
if tonumber(token) < tonumber(redis.call('HGET', account, 'token') or 0) then
  return 0
end
redis.call('HSET', account, 'token', token, 'last_order', id)
return 1
";

/// Writes to the key's row, unless a later owner has written to it.
async fn write(database: &mut MultiplexedConnection, table: &str, message: &Message) -> Result<(), BoxError> {
    let key = message.key_text().ok_or("the message has no key")?;
    let token = message.fencing_token().ok_or("the coordinator provides no fencing tokens")?;
    let script = redis::Script::new(UPDATE_ACCOUNT);
    let mut call = script.key(format!("{table}:{key}"));
    let is_written: bool = call.arg(token.0).arg(message.id()).invoke_async(database).await?;
    let outcome = if is_written { "accepted" } else { "rejected" };
    println!("{outcome} the write to {key} with token {token}");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let mut argument = |default: &str| arguments.next().unwrap_or_else(|| default.to_owned());
    let stream = argument("order-events");
    let group = argument("billing");
    let redis = std::env::var("RSC_REDIS_URL").unwrap_or_else(|_| "redis://127.0.0.1:6379".to_owned());
    let mut database = redis::Client::open(redis.as_str())?.get_multiplexed_async_connection().await?;
    // Tokens are comparable only within a group.
    let table = format!("accounts:{stream}:{group}");
    let builder = || Consumer::builder().stream(&stream).group(&group);

    // The first owner leaves before it has written.
    let first = builder().subscribe().await?;
    let delivery = first.receive(1).await.and_then(|mut batch| batch.pop()).ok_or("the consumer stopped")?;
    let delayed = Message::clone(&delivery);
    delivery.release();
    first.consumer().stop().await;

    // The second owner handles messages until it has repeated that one.
    let second = builder().subscribe().await?;
    let mut is_repeated = false;
    while !is_repeated {
        for delivery in second.receive(1).await.ok_or("the consumer stopped")? {
            write(&mut database, &table, &delivery).await?;
            is_repeated = delivery.id() == delayed.id();
            delivery.ack()?;
        }
    }
    second.consumer().stop().await;

    // The first owner's write arrives.
    write(&mut database, &table, &delayed).await
}
