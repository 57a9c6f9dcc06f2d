//! A private Redis and coordinator, to test handlers with real delivery, retries and repeats.
//!
//! It needs `rsc`, and `redis-server` or `valkey-server`, on `PATH`. A unit test needs neither: it can use
//! [`Message::builder`](crate::consumer::Message::builder).
//!
//! ```no_run
//! use rsc_client::consumer::{BoxError, Message, Permanent};
//! use rsc_client::testing::Deployment;
//!
//! # async fn example() -> Result<(), BoxError> {
//! let deployment = Deployment::start().await?;
//! let orders = deployment.create_stream("order-events", "billing").await?;
//! orders.publish("customer-7", &-1).await?;
//! orders.consume(|_: Message| async { Err(Permanent::new("negative amount")) }).await?;
//! assert_eq!(orders.dead_letters().await?.len(), 1);
//! # Ok(())
//! # }
//! ```

mod consumption;
mod deployment;
mod error;
mod repeats;
mod servers;
mod stream;

pub use self::consumption::Consumption;
pub use self::deployment::{Deployment, DeploymentBuilder};
pub use self::error::TestError;
pub use self::stream::Stream;
