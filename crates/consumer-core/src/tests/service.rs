//! Tests a whole [`Service`] in virtual time.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `retries`, `crashes` | Test when a message is retried, and when it is dead-lettered |
//! | `requests` | Tests the requests of operators beside deploys and handlers that hang |
//! | `key_batches` | Tests batches per key through deploys, declines and failures |
//! | `simulation` | Tests with thousands of keys |

mod crashes;
mod key_batches;
mod requests;
mod retries;
mod simulation;

use std::time::Duration;

use super::SECOND;
use crate::test_harness::*;
use crate::*;
