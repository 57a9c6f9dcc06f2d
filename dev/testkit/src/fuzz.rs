//! Decodes fuzzer input into structured values, deterministically and using few bytes per value.

use serde_json::{Map, Value, json};

/// Numbers near which integer types overflow.
const BOUNDARY_NUMBERS: [u64; 14] = [
    0,
    1,
    2,
    3,
    127,
    255,
    65_535,
    (1 << 31) - 1,
    1 << 31,
    (1 << 32) - 1,
    1 << 32,
    (1 << 53) - 1,
    1 << 63,
    u64::MAX,
];

/// Strings that are likely to expose parsing or escaping bugs.
const TRICKY_STRINGS: [&str; 16] = [
    "",
    " ",
    "0",
    "-1",
    "9007199254740993",
    "a:b",
    "a/b",
    "../..",
    "{x}",
    "%00",
    "\u{0}",
    "\u{7f}",
    "ü\u{202e}",
    "STABLE",
    "1969-12-31T23:59:59.999Z",
    "9999-12-31T23:59:59.999Z",
];

/// The unconsumed bytes of a fuzzer input.
pub struct FuzzInput<'b>(pub &'b [u8]);

impl<'b> FuzzInput<'b> {
    /// Returns whether the input is exhausted.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes one byte, or returns 0 if the input is exhausted.
    pub fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    /// Returns a number below `count`, which must be in `1..=256`.
    pub fn below(&mut self, count: usize) -> usize {
        usize::from(self.byte()) % count
    }

    /// Picks one element.
    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }

    /// Takes up to `max_len` bytes.
    pub fn bytes(&mut self, max_len: usize) -> &'b [u8] {
        let count = (usize::from(self.byte()) * 4).min(max_len).min(self.0.len());
        let (taken, rest) = self.0.split_at(count);
        self.0 = rest;
        taken
    }

    /// Generates a number, favouring boundary values.
    pub fn number(&mut self) -> u64 {
        match self.below(4) {
            0 => u64::from(self.byte()),
            1 => BOUNDARY_NUMBERS[self.below(BOUNDARY_NUMBERS.len())]
                .wrapping_add(u64::from(self.byte() % 3))
                .wrapping_sub(1),
            2 => self.pick(&BOUNDARY_NUMBERS),
            _ => (0..8).fold(0, |number, _| number << 8 | u64::from(self.byte())),
        }
    }

    /// Generates a string, favouring unusual ones.
    pub fn text(&mut self) -> String {
        match self.below(4) {
            0 => String::from_utf8_lossy(self.bytes(64)).into_owned(),
            1 => "x".repeat(self.below(256) * self.below(8)),
            _ => self.pick(&TRICKY_STRINGS).to_owned(),
        }
    }

    /// Generates a JSON value nested at most `depth` levels deep.
    pub fn value(&mut self, depth: usize) -> Value {
        match self.below(if depth == 0 { 8 } else { 10 }) {
            0 => Value::Null,
            1 => json!(self.byte() < 128),
            2 | 3 => json!(self.number()),
            4 => json!(self.number().cast_signed()),
            5 => json!(f64::from_bits(self.number())),
            6 | 7 => json!(self.text()),
            8 => (0..self.below(4)).map(|_| self.value(depth - 1)).collect(),
            _ => {
                let fields = (0..self.below(4)).map(|_| (self.text(), self.value(depth - 1)));
                Value::Object(fields.collect::<Map<_, _>>())
            }
        }
    }

    /// Makes one change somewhere in `value`.
    pub fn mutate(&mut self, value: &mut Value) {
        let descend = self.below(8) > 1;
        match value {
            Value::Object(fields) if descend && !fields.is_empty() => {
                let at = self.below(fields.len().min(256));
                if let Some(child) = fields.values_mut().nth(at) {
                    self.mutate(child);
                }
            }
            Value::Array(elements) if descend && !elements.is_empty() => {
                let at = self.below(elements.len().min(256));
                self.mutate(&mut elements[at]);
            }
            Value::Object(fields) if self.byte() < 128 && !fields.is_empty() => {
                let at = self.below(fields.len().min(256));
                let Some(name) = fields.keys().nth(at).cloned() else { return };
                let Some(child) = fields.remove(&name) else { return };
                // Drop the field, rename it, or overwrite a sibling with it.
                match self.below(3) {
                    0 => {}
                    1 => drop(fields.insert(self.text(), child)),
                    _ => {
                        let at = self.below(fields.len().clamp(1, 256));
                        let other = fields.keys().nth(at).cloned().unwrap_or(name);
                        fields.insert(other, child);
                    }
                }
            }
            Value::Array(elements) if self.byte() < 128 && !elements.is_empty() => {
                let at = self.below(elements.len().min(256));
                if self.byte() < 128 {
                    elements.remove(at);
                } else {
                    elements.push(elements[at].clone());
                }
            }
            Value::Number(number) if self.byte() < 128 => {
                let current = number.as_i64().unwrap_or_default();
                *value = json!(current.wrapping_add(i64::from(self.byte()) - 128));
            }
            _ => *value = self.value(2),
        }
    }
}
