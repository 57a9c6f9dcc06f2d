//! Checks that the database is this deployment's and that its users reach no other deployment.
//! It also names the databases that share the server.

use rsc_coordinator::diagnostics::offline::isolation_problem;
use rsc_store::RedisNodes;

use super::query::ServerInfo;
use super::report::Report;
use crate::commands::maintenance::RedisContext;
use crate::server::deployment::OtherDeployment;

pub(super) async fn check(redis: &RedisContext, servers: &[ServerInfo], report: &mut Report) {
    let database = redis.config.redis.database();
    let subject = format!("database {database}");
    let id = redis.config.store.deployment_id.as_deref();
    // The `acl` check reports a denied read.
    if let Ok(claim) = redis.store.deployment().await {
        match OtherDeployment::find(id, claim.as_deref()) {
            Some(other) if id.is_some() => {
                report.error("deployment", &subject, other.to_string(), OtherDeployment::HINT);
            }
            Some(_) => {
                let message = "is claimed by a deployment, but this configuration has no store.deployment-id";
                report.info("deployment", &subject, message);
            }
            None => report.ok("deployment", &subject, "no other deployment has claimed it"),
        }
    }
    // The other checks report that Redis is unavailable.
    let other_claim = redis.store.claim_in_database_0().await.unwrap_or_default();
    if let Some(problem) = isolation_problem(id, other_claim.as_deref()) {
        report.problem("deployment", &subject, &problem);
    }

    let Some(info) = servers.iter().find_map(|server| server.info.as_ref().ok()) else { return };
    let others: Vec<String> =
        info.used_databases().filter(|used| *used != database).map(|used| used.to_string()).collect();
    if !others.is_empty() {
        let message = format!(
            "shares the server's memory with the keys in database {}; run redis-cli with -n {database}",
            others.join(", ")
        );
        report.info("deployment", subject, message);
    }
}
