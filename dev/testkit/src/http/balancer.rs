//! Spreads requests across coordinators.

use std::sync::Arc;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::http::api::Api;

/// Picks a random coordinator for each request. Clones share state.
#[derive(Clone)]
pub struct LoadBalancer(Arc<Mutex<(Vec<Api>, StdRng)>>);

impl LoadBalancer {
    /// Creates a balancer with a random seed.
    pub fn new(apis: &[&Api]) -> Self {
        LoadBalancer::seeded(apis, rand::random())
    }

    /// Creates a balancer with reproducible choices.
    pub fn seeded(apis: &[&Api], seed: u64) -> Self {
        let balancer = LoadBalancer(Arc::new(Mutex::new((Vec::new(), StdRng::seed_from_u64(seed)))));
        balancer.set_backends(apis);
        balancer
    }

    /// Replaces the set of coordinators.
    pub fn set_backends(&self, apis: &[&Api]) {
        self.0.lock().0 = apis.iter().map(|&api| api.clone()).collect();
    }

    /// Returns a random coordinator.
    pub fn pick(&self) -> Api {
        let (apis, rng) = &mut *self.0.lock();
        apis.choose(rng).unwrap().clone()
    }
}
