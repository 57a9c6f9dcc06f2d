package dev.rsc;

import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;

/**
 * The threads of one consumer's handlers. The child limits the number of calls, and so that of the threads.
 *
 * <p>They are daemons, so that a handler which outlasts the drain does not keep the JVM alive.
 */
final class HandlerThreads {
    private static final long IDLE_SECONDS = 60;

    private final ThreadPoolExecutor pool;
    /** Adds threads to the pool. The factory is the application's code, which must not delay the child's lines. */
    private final ExecutorService starter;

    /** Without a {@code factory}, the threads are platform threads. They get the caller's class loader. */
    HandlerThreads(String stream, ThreadFactory factory) {
        var count = new AtomicLong();
        ThreadFactory named = task -> new Thread(task, "rsc-" + stream + "-" + count.incrementAndGet());
        var handlers = daemons(factory != null ? factory : named);
        pool = new ThreadPoolExecutor(
                0, Integer.MAX_VALUE, IDLE_SECONDS, TimeUnit.SECONDS, new SynchronousQueue<>(), handlers);
        starter = Executors.newSingleThreadExecutor(daemons(task -> new Thread(task, "rsc-starter-" + stream)));
    }

    private static ThreadFactory daemons(ThreadFactory factory) {
        var classLoader = Thread.currentThread().getContextClassLoader();
        return task -> {
            var thread = factory.newThread(task);
            thread.setDaemon(true);
            thread.setContextClassLoader(classLoader);
            return thread;
        };
    }

    /** Gives a call to an idle thread, or else to a new one. It never blocks. */
    void start(Call call) {
        if (pool.getQueue().offer(call)) {
            return;
        }
        try {
            starter.execute(() -> startOnNewThread(call));
        } catch (RuntimeException | OutOfMemoryError error) {
            call.fail(error);
        }
    }

    private void startOnNewThread(Call call) {
        try {
            pool.execute(call);
        } catch (RuntimeException | Error error) {
            call.fail(error);
        }
    }

    /** Lets the threads end once their calls have. */
    void shutdown() {
        starter.execute(pool::shutdown);
        starter.shutdown();
    }
}
