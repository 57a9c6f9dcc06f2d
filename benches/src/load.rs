//! The load: connections that send the heartbeats of their members, one after the other.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use hdrhistogram::Histogram;
use rsc_protocol::HeartbeatResponse;
use tokio::task::JoinSet;

use crate::http::Connection;
use crate::member::{Heard, Member};

/// One connection to a coordinator, and the members whose heartbeats go over it.
pub(crate) struct Line {
    connection: Connection,
    members: Vec<Member>,
    next: usize,
}

/// When heartbeats are sent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pace {
    /// Each line sends the next one when the last one is answered.
    Saturated,
    /// So many a second over all lines, answered or not.
    PerSecond(f64),
}

/// What came of a load.
pub(crate) struct Outcome {
    pub(crate) heartbeats: u64,
    pub(crate) took: Duration,
    /// Microseconds from when a heartbeat was due to its answer.
    pub(crate) latency: Histogram<u64>,
}

impl Outcome {
    /// Takes in another part of the same load.
    pub(crate) fn add(&mut self, more: &Outcome) -> Result<()> {
        self.heartbeats += more.heartbeats;
        self.took += more.took;
        Ok(self.latency.add(&more.latency)?)
    }
}

impl Line {
    /// Its members leave, with everything given back.
    pub(crate) async fn leave(mut self) -> Result<()> {
        self.members.iter_mut().for_each(Member::leave);
        self.round().await.map(drop)
    }

    /// Whether this member's heartbeats go over it.
    pub(crate) fn carries(&self, path: &str) -> bool {
        self.members.iter().any(|member| member.path == path)
    }

    pub(crate) async fn open(port: u16, authorization: Option<&str>, members: Vec<Member>) -> Result<Self> {
        Ok(Line { connection: Connection::open(port, authorization).await?, members, next: 0 })
    }

    /// The next member's heartbeat, answered.
    async fn beat(&mut self, changes: bool) -> Result<Heard> {
        self.next = (self.next + 1) % self.members.len();
        let member = &mut self.members[self.next];
        let json = member.next(changes)?;
        let answer: HeartbeatResponse = self.connection.post(&member.path, json).await?;
        member.hear(&answer)
    }

    /// One heartbeat of each member; whether none brought anything new.
    async fn round(mut self) -> Result<(Self, bool)> {
        let mut is_calm = true;
        for _ in 0..self.members.len() {
            is_calm &= self.beat(false).await? == Heard::Calm;
        }
        Ok((self, is_calm))
    }

    async fn send(mut self, plan: Plan) -> Result<(Self, Histogram<u64>)> {
        let mut latency = histogram()?;
        let end = plan.start + plan.duration;
        let (mut due, mut change_due) = (plan.start + plan.offset, plan.phase);
        while due < end {
            let mut began = Instant::now();
            if plan.pause.is_zero() {
                due = began;
            } else if began < due {
                // That our timer wakes us a little late is not the coordinator's doing; that it kept the line busy is.
                tokio::time::sleep_until(due.into()).await;
                began = Instant::now();
            } else {
                began = due;
            }
            change_due += plan.changing;
            let changes = change_due >= 1.0;
            change_due -= f64::from(u8::from(changes));
            self.beat(changes).await?;
            latency.saturating_record(u64::try_from(began.elapsed().as_micros())?);
            due = if plan.pause.is_zero() { Instant::now() } else { due + plan.pause };
        }
        Ok((self, latency))
    }
}

/// What one line does.
#[derive(Clone, Copy)]
struct Plan {
    start: Instant,
    duration: Duration,
    /// Between the heartbeats of one line; zero: none.
    pause: Duration,
    offset: Duration,
    /// The part of the heartbeats that change something.
    changing: f64,
    /// 0 to 1: lines do not change something all at once, which would leave most turns without a change.
    phase: f64,
}

fn histogram() -> Result<Histogram<u64>> {
    // Up to a minute, three digits.
    Ok(Histogram::new_with_max(60_000_000, 3)?)
}

/// Lets everybody join and heartbeat until nobody hears anything new; how often that was.
pub(crate) async fn settle(mut lines: Vec<Line>) -> Result<(Vec<Line>, u32)> {
    for round in 1..=60 {
        let mut rounds: JoinSet<_> = lines.drain(..).map(Line::round).collect();
        let mut is_calm = true;
        while let Some(ended) = rounds.join_next().await {
            let (line, calm) = ended??;
            is_calm &= calm;
            lines.push(line);
        }
        if is_calm {
            return Ok((lines, round));
        }
    }
    bail!("the groups have not settled after 60 heartbeats of each member")
}

/// Sends heartbeats for `duration`.
pub(crate) async fn send(
    lines: Vec<Line>,
    duration: Duration,
    pace: Pace,
    changing: f64,
) -> Result<(Vec<Line>, Outcome)> {
    let start = Instant::now();
    let pause = match pace {
        Pace::Saturated => Duration::ZERO,
        Pace::PerSecond(rate) => Duration::from_secs_f64(lines.len() as f64 / rate),
    };
    let count = u32::try_from(lines.len())?;
    let mut sending = JoinSet::new();
    for (line, number) in lines.into_iter().zip(0..) {
        let offset = pause * number / count;
        sending.spawn(line.send(Plan {
            start,
            duration,
            pause,
            offset,
            changing,
            phase: f64::from(number) / f64::from(count),
        }));
    }
    let (mut lines, mut latency) = (Vec::new(), histogram()?);
    while let Some(ended) = sending.join_next().await {
        let (line, of_line) = ended??;
        latency.add(of_line)?;
        lines.push(line);
    }
    Ok((lines, Outcome { heartbeats: latency.len(), took: start.elapsed(), latency }))
}
