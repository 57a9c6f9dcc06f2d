//! Tests a whole [`Service`] in virtual time.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `retries`, `crashes` | Test when a message is retried, and when it is dead-lettered |
//! | `outages` | Tests how soon a consumer goes on after Redis has been unreachable |
//! | `network` | Tests how many messages are in flight when Redis is far away |
//! | `requests` | Tests the requests of operators beside deploys and handlers that hang |
//! | `key_batches` | Tests batches per key through deploys, declines and failures |
//! | `simulation` | Tests with thousands of keys |

mod crashes;
mod key_batches;
mod network;
mod outages;
mod requests;
mod retries;
mod simulation;

use std::time::Duration;

use super::SECOND;
use crate::test_harness::*;
use crate::*;

/// The stream of all messages that name no other.
const FIRST_STREAM: usize = 0;
/// The numbers of streams that get [`healthy_traffic`].
const ONE_STREAM: usize = 1;
const TWO_STREAMS: usize = 2;
/// The key that a test is about, and one beside it.
const KEY: usize = 0;
const OTHER_KEY: usize = 1;
