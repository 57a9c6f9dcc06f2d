//! Deliberately broken rules of this crate, which the simulation must detect.

use std::cell::Cell;

/// A broken rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// The record of a retained key expires although its stamp has changed.
    ExpiryIgnoresStamp,
    /// A will also removes the records of other incarnations.
    WillFreesAnyRecord,
}

thread_local! {
    static ACTIVE: Cell<Option<Mutant>> = const { Cell::new(None) };
}

/// Sets or clears the active mutant of the current thread.
pub fn activate(mutant: Option<Mutant>) {
    ACTIVE.set(mutant);
}

pub(crate) fn is_active(mutant: Mutant) -> bool {
    ACTIVE.get() == Some(mutant)
}
