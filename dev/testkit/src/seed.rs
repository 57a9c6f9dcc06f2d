//! Seeds for randomized tests.

/// Returns `TEST_SEED` or a random seed, and prints it.
///
/// The seed reproduces a test's random choices, but not its timing.
pub fn seed() -> u64 {
    let given = std::env::var("TEST_SEED").ok();
    let seed = given.map_or_else(rand::random, |text| text.parse().unwrap());
    eprintln!("TEST_SEED={seed}");
    seed
}
