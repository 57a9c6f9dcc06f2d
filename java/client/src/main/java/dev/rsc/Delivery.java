package dev.rsc;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/**
 * A message as the child sends it.
 *
 * @param fencingToken negative if there is none
 * @param key {@code null} if there is none, like the three components after it
 */
record Delivery(
        String id,
        int shard,
        long deliveryCount,
        long fencingToken,
        byte[] key,
        String lastError,
        String traceparent,
        String tracestate,
        Map<String, byte[]> fields) {
    static List<Delivery> readList(FrameReader frame) {
        int count = frame.int32();
        var deliveries = new ArrayList<Delivery>(count);
        for (int index = 0; index < count; index++) {
            deliveries.add(read(frame));
        }
        return deliveries;
    }

    private static Delivery read(FrameReader frame) {
        var id = frame.text();
        var shard = frame.int32();
        var deliveryCount = frame.int64();
        var fencingToken = frame.int64();
        var key = frame.bytes();
        var lastError = frame.text();
        var traceparent = frame.text();
        var tracestate = frame.text();
        var fields = readFields(frame);
        return new Delivery(id, shard, deliveryCount, fencingToken, key, lastError, traceparent, tracestate, fields);
    }

    private static Map<String, byte[]> readFields(FrameReader frame) {
        int count = frame.int32();
        // Most messages have only their payload, which needs no hash table.
        if (count == 1) {
            return Map.of(frame.text(), frame.bytes());
        }
        var fields = HashMap.<String, byte[]>newHashMap(count);
        for (int index = 0; index < count; index++) {
            fields.put(frame.text(), frame.bytes());
        }
        return fields;
    }

    String entryId() {
        return Wire.entryIdOf(id);
    }

    /** Returns the message as its next delivery would have it. */
    Delivery repeated() {
        return new Delivery(id, shard, deliveryCount + 1, fencingToken, key, null, traceparent, tracestate, fields);
    }
}
