//! Tests that go through [`load`].

mod layers;
mod validate;

use super::*;

fn environment(pairs: &[(&str, &str)]) -> Sources {
    Sources {
        environment: pairs.iter().map(|(name, value)| (name.into(), value.into())).collect(),
        ..Sources::default()
    }
}

/// Loads the configuration from these environment variables.
fn load_with(pairs: &[(&str, &str)]) -> Config {
    load(&environment(pairs)).unwrap().config
}

/// Returns the error message that these environment variables cause.
fn load_error(pairs: &[(&str, &str)]) -> String {
    let message = load(&environment(pairs)).expect_err("configuration should be invalid").to_string();
    assert_eq!(message.lines().count(), 1, "{message}");
    message
}
