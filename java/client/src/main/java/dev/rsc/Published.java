package dev.rsc;

/**
 * The location of a published message.
 *
 * @param id the {@link Message#id} that its handler sees, such as {@code 1796000000000-0@3}
 * @param entryId the ID that Redis uses, such as {@code 1796000000000-0}. It is unique only within the shard.
 */
public record Published(int shard, String streamKey, String id, String entryId) {}
