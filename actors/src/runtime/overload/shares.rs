//! Divides the admitted requests among flows, with max-min fairness.
//!
//! As in Approximate Fair Dropping (Pan et al., 2003), a flow that sends less than the fair share loses
//! nothing. The requests of a larger one are admitted with the chance that leaves it that share.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use super::tuning::{MEMORY, MIN_DEMAND, TARGET_WAIT};

/// The recent demand of each flow.
#[derive(Debug, Default)]
pub(super) struct Shares {
    /// The decaying count of requests, by the hash of the flow.
    demands: HashMap<u64, f64>,
    /// The most demand of one flow that is served in full, and when that was computed.
    fair_share: Option<(f64, Instant)>,
}

impl Shares {
    /// Counts a request of `flow`. Returns its chance of admission, if `fraction` of all are admitted.
    pub(super) fn request(&mut self, flow: u64, fraction: f64, now: Instant) -> f64 {
        let fair_share = match self.fair_share {
            // Computing the share visits every flow, and the queue changes little in that time.
            Some((fair_share, at)) if now < at + TARGET_WAIT => fair_share,
            _ => self.update(fraction, now),
        };
        let demand = self.demands.entry(flow).or_default();
        *demand += 1.0;
        if fraction < 1.0 { (fair_share / *demand).min(1.0) } else { 1.0 }
    }

    fn update(&mut self, fraction: f64, now: Instant) -> f64 {
        let elapsed = self.fair_share.map_or(Duration::ZERO, |(_, at)| now.saturating_duration_since(at));
        let decay = 0.5_f64.powf(elapsed.div_duration_f64(MEMORY));
        self.demands.retain(|_, demand| {
            *demand *= decay;
            *demand >= MIN_DEMAND
        });
        let fair_share = fair_share(self.demands.values().copied().collect(), fraction);
        self.fair_share = Some((fair_share, now));
        fair_share
    }
}

/// Returns the limit for each demand at which `fraction` of their sum is served.
#[expect(clippy::cast_precision_loss, reason = "the number of flows is far below 2^52")]
fn fair_share(mut demands: Vec<f64>, fraction: f64) -> f64 {
    demands.sort_unstable_by(f64::total_cmp);
    let mut available = demands.iter().sum::<f64>() * fraction;
    for (served, demand) in demands.iter().enumerate() {
        let equal_part = available / (demands.len() - served) as f64;
        if *demand > equal_part {
            return equal_part;
        }
        available -= demand;
    }
    f64::INFINITY
}
