//! Benchmark results as Markdown and JSON.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use serde::Serialize;

use crate::load::Outcome;
use crate::throughput::Shape;

/// The result of a saturating load. CPU times are microseconds per heartbeat.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Measurement {
    pub(crate) per_second: f64,
    pub(crate) load_us: f64,
    pub(crate) server_us: f64,
    pub(crate) redis_us: f64,
    /// Script calls per heartbeat.
    pub(crate) scripts: f64,
    pub(crate) p50_us: u64,
    pub(crate) p99_us: u64,
}

impl Measurement {
    /// `cpu` is the CPU time of the load generator, the servers and Redis, in that order.
    pub(crate) fn new(outcome: &Outcome, cpu: [Duration; 3], scripts: u64) -> Self {
        let count = outcome.heartbeats.max(1) as f64;
        let each = |at: usize| cpu[at].as_secs_f64() * 1e6 / count;
        Measurement {
            per_second: count / outcome.elapsed.as_secs_f64(),
            load_us: each(0),
            server_us: each(1),
            redis_us: each(2),
            scripts: scripts as f64 / count,
            p50_us: outcome.latency.value_at_quantile(0.5),
            p99_us: outcome.latency.value_at_quantile(0.99),
        }
    }

    /// Total CPU time per heartbeat.
    pub(crate) fn total_us(&self) -> f64 {
        self.load_us + self.server_us + self.redis_us
    }
}

/// Response latencies at a fixed request rate.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Latencies {
    pub(crate) per_second: f64,
    pub(crate) p50_us: u64,
    pub(crate) p99_us: u64,
    pub(crate) max_us: u64,
}

impl Latencies {
    pub(crate) fn of(outcome: &Outcome) -> Self {
        Latencies {
            per_second: outcome.heartbeats as f64 / outcome.elapsed.as_secs_f64(),
            p50_us: outcome.latency.value_at_quantile(0.5),
            p99_us: outcome.latency.value_at_quantile(0.99),
            max_us: outcome.latency.max(),
        }
    }
}

/// All results for one shape.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Row {
    pub(crate) shape: String,
    pub(crate) steady: Measurement,
    /// With 1% and 5% of heartbeats changing metadata.
    pub(crate) changing: Vec<Measurement>,
    pub(crate) http_only: Option<Measurement>,
    pub(crate) persist_only: Option<Measurement>,
    /// The `--baseline` build, in steady state and with 5% changes.
    pub(crate) baseline: Vec<Measurement>,
    pub(crate) naive: Option<Measurement>,
    /// With group affinity.
    pub(crate) two_coordinators: Option<Measurement>,
    /// Two coordinators without group affinity.
    pub(crate) round_robin: Option<Measurement>,
    /// At half of the steady rate.
    pub(crate) latencies: Option<Latencies>,
    pub(crate) http_only_latencies: Option<Latencies>,
}

impl Row {
    pub(crate) fn new(shape: Shape, steady: Measurement) -> Self {
        Row {
            shape: shape.to_string(),
            steady,
            changing: Vec::new(),
            http_only: None,
            persist_only: None,
            baseline: Vec::new(),
            naive: None,
            two_coordinators: None,
            round_robin: None,
            latencies: None,
            http_only_latencies: None,
        }
    }

    /// The cost of the HTTP-only baseline as a percentage of the given cost.
    fn efficiency(&self, measurement: Option<&Measurement>) -> String {
        match (&self.http_only, measurement) {
            (Some(http_only), Some(measurement)) => {
                format!("{:.1} %", http_only.total_us() / measurement.total_us() * 100.0)
            }
            _ => "-".to_owned(),
        }
    }

    /// Formats a one-line progress summary.
    pub(crate) fn to_line(&self) -> String {
        let Measurement { per_second, load_us, server_us, redis_us, scripts, .. } = self.steady;
        format!(
            "{}: {per_second:.0}/s, {load_us:.1} + {server_us:.1} + {redis_us:.1} µs, {scripts:.3} scripts, {} efficiency",
            self.shape,
            self.efficiency(Some(&self.steady))
        )
    }
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Report {
    pub(crate) seconds_each: u64,
    pub(crate) processors: usize,
    pub(crate) rows: Vec<Row>,
}

impl Report {
    pub(crate) fn new(seconds_each: u64) -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Report { seconds_each, processors, rows: Vec::new() }
    }

    pub(crate) fn write(&self, directory: &Path) -> Result<()> {
        fs::create_dir_all(directory)?;
        fs::write(directory.join("report.md"), self.to_markdown())?;
        fs::write(directory.join("report.json"), serde_json::to_string_pretty(self)? + "\n")?;
        Ok(())
    }

    pub(crate) fn to_markdown(&self) -> String {
        let mut text = String::from(
            "Efficiency: CPU per heartbeat of the HTTP-only baseline, divided by that of each server.\n\n\
             | groups x members | steady | 1 % change | 5 % change | two coordinators | round robin | persist-only | naive |\n\
             | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |\n",
        );
        for row in &self.rows {
            let cells = [
                Some(&row.steady),
                row.changing.first(),
                row.changing.get(1),
                row.two_coordinators.as_ref(),
                row.round_robin.as_ref(),
                row.persist_only.as_ref(),
                row.naive.as_ref(),
            ];
            let cells = cells.map(|measurement| row.efficiency(measurement)).join(" | ");
            text += &format!("| {} | {cells} |\n", row.shape);
        }
        text += "\nThroughput and CPU microseconds per heartbeat, with all processes on one machine.\n\n\
                 | groups x members | measured | per second | load | server | Redis | scripts | median ms | 99 % ms |\n\
                 | --- | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |\n";
        for row in &self.rows {
            let measured = [
                ("steady", Some(&row.steady)),
                ("1 % change", row.changing.first()),
                ("5 % change", row.changing.get(1)),
                ("two coordinators", row.two_coordinators.as_ref()),
                ("two, round robin", row.round_robin.as_ref()),
                ("HTTP-only", row.http_only.as_ref()),
                ("baseline, steady", row.baseline.first()),
                ("baseline, 5 % change", row.baseline.get(1)),
                ("persist-only", row.persist_only.as_ref()),
                ("naive", row.naive.as_ref()),
            ];
            for (name, measurement) in measured {
                let Some(it) = measurement else { continue };
                text += &format!(
                    "| {} | {name} | {:.0} | {:.1} | {:.1} | {:.1} | {:.3} | {} | {} |\n",
                    row.shape,
                    it.per_second,
                    it.load_us,
                    it.server_us,
                    it.redis_us,
                    it.scripts,
                    ms(it.p50_us),
                    ms(it.p99_us)
                );
            }
        }
        text += "\nLatency in milliseconds at half the steady rate, measured from the scheduled send time.\n\n\
                 | groups x members | per second | median | 99 % | max | HTTP-only: median | 99 % | max |\n\
                 | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |\n";
        for row in &self.rows {
            let (Some(coordinator), Some(http_only)) = (&row.latencies, &row.http_only_latencies) else {
                continue;
            };
            let cells =
                [coordinator, http_only].map(|it| [it.p50_us, it.p99_us, it.max_us].map(ms).join(" | "));
            text += &format!("| {} | {:.0} | {} |\n", row.shape, coordinator.per_second, cells.join(" | "));
        }
        text
    }
}

fn ms(microseconds: u64) -> String {
    format!("{:.2}", microseconds as f64 / 1_000.0)
}
