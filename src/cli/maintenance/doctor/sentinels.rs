//! Sentinels: they are the only ones that bring another master when one dies, and need a majority for it.

use rsc_store::StoreError;

use super::facts::words;
use super::report::Report;
use crate::cli::maintenance::{RedisContext, abbreviate_list};

const ID: &str = "sentinels";

/// Each one of `redis.urls` answers, and those that do could agree on a failover. In other modes there are none.
pub(super) async fn check(redis: &RedisContext, report: &mut Report) {
    let mark = report.mark();
    let mut healthy = Vec::new();
    for (address, reply) in redis.admin.query_sentinels("CKQUORUM").await {
        match reply {
            Ok(_) => healthy.push(address),
            Err(error) => report_quorum_error(&address, error, report),
        }
    }
    // Their answer is what servers that are away are known by.
    for (address, reply) in redis.admin.query_sentinels("REPLICAS").await {
        if let Err(StoreError::Rejected(reason)) = reply
            && reason.starts_with("NOPERM")
        {
            let what = format!("SENTINEL REPLICAS: {reason}: servers that are away may not be known");
            report.unknown(ID, address, what);
        }
    }
    if report.is_clean_since(mark) && !healthy.is_empty() {
        report.ok(ID, abbreviate_list(&healthy), "answer, and are enough for a failover");
    }
}

fn report_quorum_error(address: &str, error: StoreError, report: &mut Report) {
    match error {
        StoreError::Rejected(reason) if reason.starts_with("NOQUORUM") => report.error(
            ID,
            address,
            format!("if the master dies, no other takes its place: {reason}"),
            "start the sentinels that are away; those that are gone for good are forgotten with SENTINEL RESET",
        ),
        // It does not let this user ask.
        StoreError::Rejected(reason) if reason.starts_with("NOPERM") => {
            report.unknown(ID, address, format!("SENTINEL CKQUORUM: {reason}"));
        }
        error => report.error(
            ID,
            address,
            format!("is one of redis.urls and of no use: {}", words(error)),
            "start it, or correct redis.urls: a failover needs more than half of the sentinels",
        ),
    }
}
