//! Maps partition keys to shards, Redis keys to cluster slots, and groups to coordinators.

/// Number of slots of a Redis Cluster.
pub const CLUSTER_SLOTS: u16 = 16_384;

/// Limits how much of a partition key the coordinator has to read.
const HASHED_KEY_BYTES: usize = 65_536;

const SLOT_CRC: crc::Crc<u16> = crc::Crc::<u16>::new(&crc::CRC_16_XMODEM);

/// MurmurHash3 x86 32-bit of `bytes`.
#[must_use]
#[expect(clippy::expect_used, reason = "reading from a byte slice in memory has no error to return")]
pub fn murmur3_32(mut bytes: &[u8], seed: u32) -> u32 {
    murmur3::murmur3_32(&mut bytes, seed).expect("reading from a slice cannot fail")
}

/// Returns the rendezvous hash of a coordinator and a group. Clients prefer the highest score.
///
/// `group` is empty for a producer without one (protocol: "Choosing a coordinator").
#[must_use]
pub fn affinity_score(host: &str, port: u16, stream: &str, group: &str) -> u32 {
    murmur3_32(format!("{host}:{port}/{stream}/{group}").as_bytes(), 0)
}

/// Returns the hash that identifies a partition key among the held keys (protocol: "Held keys").
#[must_use]
pub fn key_hash(partition_key: &[u8]) -> u32 {
    murmur3_32(partition_key.get(..HASHED_KEY_BYTES).unwrap_or(partition_key), 0)
}

/// Returns the shard for a partition key, or `None` if `shard_count` is 0.
///
/// Uses rejection sampling to avoid modulo bias: a hash at or above the largest multiple of
/// `shard_count` is recomputed with another seed (protocol: "Producer routing").
#[must_use]
pub fn shard_of(partition_key: &[u8], shard_count: u32) -> Option<u32> {
    shard_with_rejections(partition_key, shard_count).map(|(shard, _)| shard)
}

/// Like [`shard_of`], but also returns the number of rejected hashes.
#[must_use]
pub fn shard_with_rejections(partition_key: &[u8], shard_count: u32) -> Option<(u32, u32)> {
    const RANGE: u64 = 1 << 32;
    if shard_count == 0 {
        return None;
    }
    let limit = RANGE - RANGE % u64::from(shard_count);
    let mut hash = murmur3_32(partition_key, 0);
    let mut attempt = 0_u32;
    while u64::from(hash) >= limit {
        // Each hash is rejected with probability below one half, so the loop terminates.
        attempt = attempt.wrapping_add(1);
        hash = murmur3_32(partition_key, murmur3_32(&attempt.to_le_bytes(), 0));
    }
    Some((hash % shard_count, attempt))
}

/// Returns the cluster slot of `key`: CRC16/XMODEM mod 16384.
///
/// Ignores hash tags, which shard keys cannot contain (protocol: "Terminology").
#[must_use]
pub fn redis_slot(key: &str) -> u16 {
    SLOT_CRC.checksum(key.as_bytes()) % CLUSTER_SLOTS
}
