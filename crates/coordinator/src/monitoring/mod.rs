//! Turns samples of Redis and the groups' metadata into problems.
//!
//! Each module imports only from those below it.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `diagnostics` | The responses about a group's members, shards and problems |
//! | `lag` | Sampling every shard, and keeping the results |
//! | `problems` | The text and severity of every problem but those of memory |
//! | `sample` | What consecutive readings of a group's shards show |

pub mod diagnostics;
pub(crate) mod lag;
pub(crate) mod problems;
mod sample;
