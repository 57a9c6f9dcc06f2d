//! Says that a deployment's Redis users can reach another deployment (protocol: "Deployments").

use rsc_protocol::ShardSet;
use rsc_protocol::problems::{Action, Problem, ProblemKind, Severity, capitalized, sentence};

pub(crate) const RISK: &str = "another deployment uses database 0 of this Redis, which every Redis user can \
     reach, so the passwords of this deployment open that one's streams";
pub(crate) const CURE: &str = "first delete this deployment's Redis users with ACL DELUSER and CONFIG \
     REWRITE. Then give it a server of its own, or move the other deployment out of database 0";

/// Describes the risk, if the claim that the deployment `id` can read in database 0 is not its own.
#[must_use]
pub fn isolation_problem(id: Option<&str>, claim_in_database_0: Option<&str>) -> Option<Problem> {
    claim_in_database_0.filter(|owner| Some(*owner) != id)?;
    let title = "Redis users can reach another deployment";
    let problem =
        Problem::new(ProblemKind::RedisIsolation, Severity::Warning, ShardSet::new(), title, sentence(RISK));
    Some(problem.with_next_step(capitalized(CURE), Action::ShowHealth))
}
