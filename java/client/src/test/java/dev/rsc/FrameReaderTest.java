package dev.rsc;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.InputStream;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;

class FrameReaderTest {
    private static InputStream inChunks(byte[] bytes, int chunkBytes) {
        return new ByteArrayInputStream(bytes) {
            @Override
            public synchronized int read(byte[] target, int offset, int length) {
                return super.read(target, offset, Math.min(length, chunkBytes));
            }
        };
    }

    @Test
    void readsFramesHoweverThePipeDividesThem() throws IOException {
        var texts = List.of("é\n", "x".repeat(200_000), "", "y".repeat(65_000), "z".repeat(1_000));
        var output = new ByteArrayOutputStream();
        output.write("{\"id\":1}\n".getBytes(UTF_8));
        for (var text : texts) {
            output.write(Wire.jsonFrame("event", Map.of("text", text)));
        }
        output.write(Wire.doneFrame(1L << 53 | 0x8000_0080L));
        // A child that is killed can leave half a frame.
        output.write(Wire.doneFrame(2), 0, Wire.HEADER_BYTES + 1);
        for (var chunkBytes : List.of(1, 7, 4_096, Integer.MAX_VALUE)) {
            var frame = new FrameReader(inChunks(output.toByteArray(), chunkBytes));
            assertEquals(1, frame.readGreeting().get("id").asInt());
            for (var text : texts) {
                assertTrue(frame.next());
                assertEquals(text, frame.json().at("/event/text").asText());
            }
            assertTrue(frame.next());
            assertEquals(Wire.DONE_FRAME, frame.kind());
            assertEquals(1L << 53 | 0x8000_0080L, frame.int64());
            assertFalse(frame.next());
        }
    }
}
