//! Checks that the sentinels can perform a failover.

use rsc_store::StoreError;

use super::report::Report;
use crate::commands::maintenance::{RedisContext, abbreviate_list};

const ID: &str = "sentinels";

/// Checks that each configured sentinel is reachable and has a quorum. Does nothing in other modes.
pub(super) async fn check(redis: &RedisContext, report: &mut Report) {
    let mark = report.mark();
    let mut healthy = Vec::new();
    for (address, reply) in redis.admin.query_sentinels("CKQUORUM").await {
        match reply {
            Ok(_) => healthy.push(address),
            Err(error) => report_quorum_error(&address, error, report),
        }
    }
    // Unreachable replicas can only be discovered with this command.
    for (address, reply) in redis.admin.query_sentinels("REPLICAS").await {
        if let Err(StoreError::Rejected(reason)) = reply
            && reason.is_command_unavailable()
        {
            let message = format!("SENTINEL REPLICAS: {reason}; unreachable servers may be missed");
            report.unknown(ID, address, message);
        }
    }
    if report.is_clean_since(mark) && !healthy.is_empty() {
        report.ok(ID, abbreviate_list(&healthy), "reachable, with a quorum for failover");
    }
}

fn report_quorum_error(address: &str, error: StoreError, report: &mut Report) {
    match error {
        StoreError::Rejected(reason) if reason.code == "NOQUORUM" => report.error(
            ID,
            address,
            format!("failover is not possible: {reason}"),
            "start the missing sentinels, or remove decommissioned ones with SENTINEL RESET",
        ),
        StoreError::Rejected(reason) if reason.is_command_unavailable() => {
            report.unknown(ID, address, format!("SENTINEL CKQUORUM: {reason}"));
        }
        error => report.error(
            ID,
            address,
            format!("is in redis.urls but unusable: {error}"),
            "start it, or correct redis.urls: a failover needs a majority of the sentinels",
        ),
    }
}
