package dev.rsc;

import java.util.ArrayDeque;
import java.util.Queue;

/**
 * The frames that wait for the writer.
 *
 * <p>It uses a monitor, because an {@code OutOfMemoryError} can leave the lock of a {@code BlockingQueue} unusable.
 */
final class FrameQueue {
    private final Queue<byte[]> frames = new ArrayDeque<>();
    private boolean isClosed;

    synchronized void add(byte[] frame) {
        frames.add(frame);
        notifyAll();
    }

    /** Waits for a frame. Returns {@code null} once the queue is closed. */
    synchronized byte[] take() throws InterruptedException {
        while (frames.isEmpty() && !isClosed) {
            wait();
        }
        return isClosed ? null : frames.remove();
    }

    synchronized boolean isEmpty() {
        return frames.isEmpty();
    }

    /** Drops the frames that are left. */
    synchronized void close() {
        isClosed = true;
        frames.clear();
        notifyAll();
    }
}
