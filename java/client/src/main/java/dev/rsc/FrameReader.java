package dev.rsc;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.io.InputStream;
import java.util.Arrays;

/**
 * Reads the child's frames, and the values in the current one ({@code docs/internals/child-process.md}).
 *
 * <p>It indexes an array, because a {@code ByteBuffer} is slow until the JVM has compiled it. Every value is a copy, so
 * a message that the application keeps holds no other.
 */
final class FrameReader {
    private static final int BUFFER_BYTES = 64 << 10;

    private final InputStream input;
    private final byte[] usualBuffer = new byte[BUFFER_BYTES];
    /** A frame that does not fit into the usual buffer gets one of its own. */
    private byte[] buffer = usualBuffer;

    private int position;
    private int frameEnd;
    private int filled;
    private int kind;

    FrameReader(InputStream input) {
        this.input = input;
    }

    /** Reads the line that precedes the frames. Returns {@code null} if the input ends first. */
    JsonNode readGreeting() throws IOException {
        for (int length = 0; fill(length + 1); length++) {
            if (buffer[position + length] == '\n') {
                frameEnd = position + length + 1;
                return json();
            }
        }
        return null;
    }

    /** Moves to the next frame. Returns {@code false} if the input ends first. */
    boolean next() throws IOException {
        position = frameEnd;
        if (!fill(Wire.HEADER_BYTES)) {
            return false;
        }
        int length = int32();
        kind = int8();
        if (!fill(length)) {
            return false;
        }
        frameEnd = position + length;
        return true;
    }

    /** Makes {@code count} bytes available from the position on. Returns {@code false} if the input ends first. */
    private boolean fill(int count) throws IOException {
        if (filled - position >= count) {
            return true;
        }
        var target = count > BUFFER_BYTES ? new byte[count] : usualBuffer;
        System.arraycopy(buffer, position, target, 0, filled - position);
        buffer = target;
        filled -= position;
        position = 0;
        while (filled < count) {
            // The JDK reads through a native buffer of the requested size.
            int read = input.read(buffer, filled, Math.min(buffer.length - filled, BUFFER_BYTES));
            if (read < 0) {
                return false;
            }
            filled += read;
        }
        return true;
    }

    int kind() {
        return kind;
    }

    /** Reads the rest of the frame. */
    JsonNode json() throws IOException {
        return Wire.JSON.readTree(buffer, position, frameEnd - position);
    }

    int int8() {
        return buffer[position++];
    }

    int int32() {
        var bytes = buffer;
        int at = position;
        position = at + Integer.BYTES;
        return bytes[at] & 0xff | (bytes[at + 1] & 0xff) << 8 | (bytes[at + 2] & 0xff) << 16 | bytes[at + 3] << 24;
    }

    long int64() {
        return int32() & 0xffff_ffffL | (long) int32() << Integer.SIZE;
    }

    /** Returns {@code null} if the value is optional and missing. */
    byte[] bytes() {
        int length = int32();
        if (length == Wire.ABSENT) {
            return null;
        }
        position += length;
        return Arrays.copyOfRange(buffer, position - length, position);
    }

    /** Returns {@code null} if the value is optional and missing. */
    String text() {
        int length = int32();
        if (length == Wire.ABSENT) {
            return null;
        }
        position += length;
        return new String(buffer, position - length, length, UTF_8);
    }
}
