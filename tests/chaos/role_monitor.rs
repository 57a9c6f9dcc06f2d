//! Detects promotions by polling `ROLE`, because sentinels can also fail over on their own.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle, sleep};
use std::time::Duration;

use redis::Value;

use rsc_testkit::{RedisSentinel, monotonic_us};

/// Much shorter than the time sentinels need to announce a promotion.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A server that became master.
#[derive(Clone, Debug)]
pub(crate) struct Promotion {
    pub(crate) server: usize,
    /// When it was seen as a replica for the last time, by the monotonic clock in microseconds.
    pub(crate) since_us: u64,
}

pub(crate) struct RoleMonitor {
    stopped: Arc<AtomicBool>,
    promotions: Arc<Mutex<Vec<Promotion>>>,
    threads: Vec<JoinHandle<()>>,
}

impl RoleMonitor {
    pub(crate) fn watch(redis: &Arc<RedisSentinel>) -> Self {
        let (stopped, promotions) =
            (Arc::new(AtomicBool::new(false)), Arc::<Mutex<Vec<Promotion>>>::default());
        let watch = |server| {
            let (redis, stopped, promotions) =
                (Arc::clone(redis), Arc::clone(&stopped), Arc::clone(&promotions));
            thread::spawn(move || watch(&redis, server, &stopped, &promotions))
        };
        let threads = redis.servers().map(watch).collect();
        RoleMonitor { stopped, promotions, threads }
    }

    pub(crate) fn promotions(&self) -> usize {
        self.promotions.lock().unwrap().len()
    }

    /// Stops polling and returns the promotions in order.
    pub(crate) fn finish(mut self) -> Vec<Promotion> {
        self.stopped.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            thread.join().unwrap();
        }
        let mut promotions = self.promotions.lock().unwrap().clone();
        promotions.sort_by_key(|promotion| promotion.since_us);
        promotions
    }
}

impl Drop for RoleMonitor {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::SeqCst);
    }
}

fn watch(redis: &RedisSentinel, server: usize, stopped: &AtomicBool, promotions: &Mutex<Vec<Promotion>>) {
    let mut connection = None;
    let mut replica_at_us = None;
    while !stopped.load(Ordering::SeqCst) {
        sleep(POLL_INTERVAL);
        if connection.is_none() {
            connection = redis.server(server).try_connect().ok();
        }
        let Some(open) = &mut connection else { continue };
        let sent_us = monotonic_us();
        match redis::cmd("ROLE").query::<Vec<Value>>(open) {
            Ok(role) if role.first().is_some_and(|role| *role == Value::BulkString(b"master".to_vec())) => {
                if let Some(since_us) = replica_at_us.take() {
                    promotions.lock().unwrap().push(Promotion { server, since_us });
                }
            }
            Ok(_) => replica_at_us = Some(sent_us),
            Err(_) => connection = None,
        }
    }
}
