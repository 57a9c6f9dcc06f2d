package dev.rsc;

import java.util.List;

/**
 * The result of stopping a consumer.
 *
 * @param drained the shards whose running handlers finished
 * @param abandoned the shards that were lost or whose drain timed out. Their running messages stay pending.
 * @param unconfirmed whether the consumer has not left: no coordinator answered, or a handler is still running
 */
public record StopReport(List<Integer> drained, List<Integer> abandoned, boolean unconfirmed) {}
