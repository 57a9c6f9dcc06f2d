//! A one-shot actor timer that stays due until a transaction has handled it.

use std::time::{Duration, Instant};

use actix::{Actor, AsyncContext, Context, SpawnHandle};

pub(super) enum Timer {
    Off,
    Scheduled { handle: SpawnHandle, at: Instant },
    Due,
}

impl Timer {
    /// Calls `on_fire` at `at`, replacing the previous schedule. Does nothing if already due.
    ///
    /// Keeps the previous schedule if it is at most `slack` later.
    pub(super) fn schedule<A: Actor<Context = Context<A>>>(
        &mut self,
        at: Instant,
        slack: Duration,
        ctx: &mut Context<A>,
        on_fire: fn(&mut A, &mut Context<A>),
    ) {
        match *self {
            Self::Due => {}
            Self::Scheduled { at: current, .. } if (at..=at + slack).contains(&current) => {}
            Self::Scheduled { .. } | Self::Off => {
                self.cancel(ctx);
                let handle = ctx.run_later(at.saturating_duration_since(Instant::now()), on_fire);
                *self = Self::Scheduled { handle, at };
            }
        }
    }

    /// Cancels the timer unless it is already due.
    pub(super) fn cancel<A: Actor<Context = Context<A>>>(&mut self, ctx: &mut Context<A>) {
        if let Self::Scheduled { handle, .. } = *self {
            ctx.cancel_future(handle);
            *self = Self::Off;
        }
    }

    pub(super) fn is_due(&self) -> bool {
        matches!(self, Self::Due)
    }

    /// Turns a due timer off. Returns whether it was due.
    pub(super) fn take_due(&mut self) -> bool {
        let was_due = self.is_due();
        if was_due {
            *self = Self::Off;
        }
        was_due
    }
}
