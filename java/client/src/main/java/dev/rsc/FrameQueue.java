package dev.rsc;

import java.util.ArrayDeque;
import java.util.Queue;

/**
 * The lines that wait for the writer.
 *
 * <p>It uses a monitor, because an {@code OutOfMemoryError} can leave the lock of a {@code BlockingQueue} unusable.
 */
final class LineQueue {
    private final Queue<byte[]> lines = new ArrayDeque<>();
    private boolean isClosed;

    synchronized void add(byte[] line) {
        lines.add(line);
        notifyAll();
    }

    /** Waits for a line. Returns {@code null} once the queue is closed. */
    synchronized byte[] take() throws InterruptedException {
        while (lines.isEmpty() && !isClosed) {
            wait();
        }
        return isClosed ? null : lines.remove();
    }

    synchronized boolean isEmpty() {
        return lines.isEmpty();
    }

    /** Drops the lines that are left. */
    synchronized void close() {
        isClosed = true;
        lines.clear();
        notifyAll();
    }
}
