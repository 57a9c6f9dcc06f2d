//! Keeps a client off a Redis database that is not its coordinator's (protocol: "Deployments").
//!
//! Two deployments can have the same streams and groups. A client with the coordinator of one and the
//! Redis of the other would take messages from consumers that know nothing of it.

use rsc_protocol::deployment::{DeploymentClaim, DeploymentIdentity};
use rsc_redis::{Claim, CommandError, ErrorDetail, RedisClientError};
use tokio::sync::watch;
use tokio::time::sleep;

use super::permissions::RECHECK_INTERVAL;
use super::redis::Redis;
use crate::error::OtherDeployment;

/// Compares a client's Redis with what its coordinator says, once and whenever that changes.
pub(crate) struct DeploymentCheck {
    /// The number of the client's database.
    database: i64,
    state: watch::Sender<State>,
}

#[derive(Clone)]
enum State {
    /// Nothing contradicts what the coordinator has last said, if it has said anything.
    Passed(Option<DeploymentClaim>),
    /// The coordinator's claim has not been compared with the database's yet.
    Unchecked(DeploymentClaim),
    /// This is final.
    Failed(OtherDeployment),
}

impl DeploymentCheck {
    pub(crate) fn new(database: i64) -> Self {
        DeploymentCheck { database, state: watch::Sender::new(State::Passed(None)) }
    }

    /// Notes the `deployment` of a coordinator's response. Call it before acting on the response.
    pub(crate) fn expect(&self, redis: &Redis, deployment: Option<&DeploymentIdentity>) {
        let Some(DeploymentIdentity { database, claim }) = deployment else { return };
        self.state.send_if_modified(|state| {
            let previous = match state {
                State::Passed(previous) => previous.as_ref(),
                State::Unchecked(previous) => Some(&*previous),
                State::Failed(_) => return false,
            };
            if *database != self.database {
                *state = State::Failed(OtherDeployment::Database {
                    client: self.database,
                    coordinator: *database,
                });
                return true;
            }
            if previous == claim.as_ref() {
                return false;
            }
            if previous.is_some() {
                // The deployment may have got a new ID, for which the connections must not be rejected.
                redis.expect_claim(None);
            }
            *state = claim.clone().map_or(State::Passed(None), State::Unchecked);
            true
        });
    }

    /// Succeeds if the client may read and write messages. Sends a command only if that is not known yet.
    ///
    /// # Errors
    /// Fails with [`CommandError::NotSent`] if Redis belongs to another deployment, or gives no answer.
    pub(crate) async fn verify(&self, redis: &Redis) -> Result<(), CommandError> {
        loop {
            let claim = match &*self.state.borrow() {
                State::Passed(_) => return Ok(()),
                State::Unchecked(claim) => claim.clone(),
                State::Failed(other) => return Err(CommandError::NotSent(other.to_redis_error())),
            };
            Box::pin(self.compare(redis, claim)).await.map_err(CommandError::NotSent)?;
        }
    }

    /// Reads the database's claim, and records the result unless `expected` has been replaced meanwhile.
    async fn compare(&self, redis: &Redis, expected: DeploymentClaim) -> Result<(), RedisClientError> {
        let claim = Claim { key: expected.key.clone(), id: expected.id.clone() };
        let owner = match redis.command(&claim.key, &claim.command()).await {
            Ok(reply) => Ok(claim.other_owner(&reply)),
            Err(CommandError::Rejected(error))
                if error.is_command_unavailable() || error.code == "WRONGTYPE" =>
            {
                Err(error)
            }
            Err(failure) => return Err(failure.into_error()),
        };
        self.state.send_if_modified(|state| {
            if !matches!(state, State::Unchecked(current) if *current == expected) {
                return false;
            }
            *state = match owner {
                Ok(Some(redis)) => State::Failed(OtherDeployment::Claim { redis, coordinator: expected.id }),
                Ok(None) => {
                    redis.expect_claim(Some(claim));
                    State::Passed(Some(expected))
                }
                Err(error) => {
                    tracing::warn!(
                        key = claim.key,
                        %error,
                        hint = "allow the client's Redis user to GET this key",
                        "cannot check that Redis belongs to the coordinator's deployment"
                    );
                    State::Passed(Some(expected))
                }
            };
            true
        });
        Ok(())
    }

    /// Runs every check that becomes due, even if the client has no messages, until one fails.
    pub(crate) async fn run(&self, redis: &Redis) -> OtherDeployment {
        let mut changes = self.state.subscribe();
        loop {
            let verified = self.verify(redis).await;
            match (self.failure(), verified) {
                (Some(other), _) => return other,
                // This has the sender, so the channel stays open.
                (None, Ok(())) => changes.changed().await.unwrap_or_default(),
                (None, Err(_)) => sleep(RECHECK_INTERVAL).await,
            }
        }
    }

    /// Returns the difference that a check has found, if any.
    pub(crate) fn failure(&self) -> Option<OtherDeployment> {
        match &*self.state.borrow() {
            State::Failed(other) => Some(other.clone()),
            State::Passed(_) | State::Unchecked(_) => None,
        }
    }

    /// Waits until a check has failed.
    pub(crate) async fn failed(&self) -> OtherDeployment {
        let mut changes = self.state.subscribe();
        loop {
            if let Some(other) = self.failure() {
                return other;
            }
            let _ = changes.changed().await;
        }
    }
}

impl OtherDeployment {
    /// Returns the error of the commands that are not sent for this reason.
    pub(crate) fn to_redis_error(&self) -> RedisClientError {
        ErrorDetail::other(self.clone()).misconfigured()
    }
}
