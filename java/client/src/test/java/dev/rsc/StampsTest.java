package dev.rsc;

import static org.junit.jupiter.api.Assertions.assertEquals;

import org.junit.jupiter.api.Test;

class StampsTest {
    @Test
    void stampNamesTheCallThatItOvertakes() {
        var stamps = new Stamps();
        var early = stamps.begin();
        stamps.noteFailures(3);
        var late = stamps.begin();

        assertEquals(new Stamps.Stamp(3, 0), late.stamp());
        assertEquals(new Stamps.Stamp(0, 0), early.stamp());
        early.close();
        assertEquals(new Stamps.Stamp(3, 3), late.stamp());
    }
}
