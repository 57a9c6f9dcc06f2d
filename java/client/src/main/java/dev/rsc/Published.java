package dev.rsc;

/** The location of a published message. Its {@code id} is unique only within its shard. */
public record Published(int shard, String streamKey, String id) {}
