//! Drives a consumer's [core](super::core) with tokio.
//!
//! The heartbeat loop, the will and the watchdog run on a dedicated thread. The background task runs on the
//! thread of the Redis connections, which consumers share. Workers and callbacks run on the application
//! runtime, so they cannot delay a heartbeat. All of them reach the core through the [`driver`].

mod background;
pub(super) mod call;
pub(super) mod callbacks;
pub(super) mod delivery;
pub(super) mod driver;
mod heartbeat;
pub(super) mod member;
mod notices;
pub(super) mod process;
pub(super) mod startup;
mod watchdog;
mod will;
pub(super) mod worker;

use std::sync::Arc;

use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;

use self::background::Job;
use self::callbacks::RebalanceListener;
use self::driver::Driver;
use self::member::{Command, Member};
use self::process::SharedProcess;
use super::context::Context;
use super::io::connections::ConsumerConnections;
use crate::transport::coordinator::CoordinatorClient;
use crate::transport::will::WillConnector;

/// A member whose tasks have yet to start.
pub(super) struct UnstartedMember {
    pub(super) member: Arc<Member>,
    jobs: UnboundedReceiver<Job>,
    commands: UnboundedReceiver<Command>,
}

impl UnstartedMember {
    pub(super) fn new(
        process: Arc<SharedProcess>,
        context: Context,
        coordinator: CoordinatorClient,
        listener: RebalanceListener,
    ) -> Self {
        let (job_sender, jobs) = unbounded_channel();
        let (command_sender, commands) = unbounded_channel();
        let driver = Driver::new(Arc::new(context), process, job_sender, command_sender);
        UnstartedMember { member: Arc::new(Member::new(driver, coordinator, listener)), jobs, commands }
    }

    pub(super) fn spawn(self, connections: Arc<ConsumerConnections>, will: Option<WillConnector>) {
        let UnstartedMember { member, jobs, commands } = self;
        let runtime = &member.context.background;
        let mut background_task = JoinSet::new();
        let run_jobs = member.supervise("jobs", background::run(Arc::clone(&member), jobs));
        background_task.spawn_on(run_jobs, connections.redis.runtime());
        // The end of the consumer's own runtime cancels that task, and releases the connections.
        runtime.spawn(async move {
            let _owned = (background_task, connections);
            std::future::pending::<()>().await;
        });
        runtime.spawn(member.supervise("heartbeat", heartbeat::run(Arc::clone(&member), will, commands)));
        runtime.spawn(member.supervise("watchdog", watchdog::run(Arc::clone(&member))));
    }
}
