//! Remembers the streams whose settings the last retention pass could not decode.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// Why the settings of each such stream are unreadable, by its prefix.
#[derive(Debug, Default)]
pub struct UnreadableSettings(Mutex<BTreeMap<String, String>>);

impl UnreadableSettings {
    /// Replaces the findings of the previous pass.
    pub fn replace(&self, reasons: BTreeMap<String, String>) {
        *self.0.lock() = reasons;
    }

    /// Returns why the stream's settings are unreadable, if they are.
    pub fn of(&self, prefix: &str) -> Option<String> {
        self.0.lock().get(prefix).cloned()
    }
}
