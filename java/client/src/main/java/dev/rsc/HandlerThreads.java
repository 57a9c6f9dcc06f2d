package dev.rsc;

import java.util.Deque;
import java.util.LinkedList;
import java.util.Queue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BiConsumer;

/**
 * The threads of one consumer's handlers. The child limits the number of calls, and so that of the threads.
 *
 * <p>Waking a thread costs more than a short handler, so the calls wait in a queue, and a thread that ends one takes
 * the next. <b>A call still never waits for a running handler</b>, because another thread is always on its way to the
 * queue: whoever adds a call, or takes one, then calls {@link #summonThread}.
 *
 * <p>The threads are daemons, so that a handler which outlasts the drain does not keep the JVM alive.
 *
 * @param <C> the type of the calls
 */
final class HandlerThreads<C extends Runnable> {
    private static final long IDLE_NANOS = TimeUnit.SECONDS.toNanos(60);

    private final ThreadFactory factory;
    private final BiConsumer<C, Throwable> onFailure;
    /** Starts the threads. The factory is the application's code, which must not delay the child's frames. */
    private final ThreadPoolExecutor starter;

    // The monitor guards the fields below. An OutOfMemoryError can break a Lock and lose the elements of an
    // ArrayDeque, but leaves these intact.
    private final Queue<C> waitingCalls = new LinkedList<>();
    /** The latest one is first, so that the threads that are not needed reach their timeout. */
    private final Deque<Thread> idleThreads = new LinkedList<>();
    /** The thread that has been woken and has not yet looked at the queue, or {@code null}. */
    private Thread wakingThread;
    /** Whether a new thread has been ordered and has not yet looked at the queue. */
    private boolean isStartingThread;

    private boolean isShutDown;

    /**
     * @param factory if it is {@code null}, the threads are platform threads. They get the caller's class loader.
     * @param onFailure gets each call that cannot run, with the reason
     */
    HandlerThreads(String stream, ThreadFactory factory, BiConsumer<C, Throwable> onFailure) {
        var count = new AtomicLong();
        ThreadFactory named = task -> new Thread(task, "rsc-" + stream + "-" + count.incrementAndGet());
        this.factory = daemons(factory != null ? factory : named);
        this.onFailure = onFailure;
        var starters = daemons(task -> new Thread(task, "rsc-starter-" + stream));
        starter = new ThreadPoolExecutor(1, 1, 0, TimeUnit.SECONDS, new LinkedBlockingQueue<>(), starters);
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

    /** Runs a call on one of the threads, or else fails it. It waits for neither a handler nor the factory. */
    void start(C call) {
        try {
            synchronized (this) {
                waitingCalls.add(call);
            }
        } catch (OutOfMemoryError error) {
            onFailure.accept(call, error);
        }
        summonThread();
    }

    /** Lets the threads end once no call is left for them. */
    void shutdown() {
        synchronized (this) {
            isShutDown = true;
            for (var thread : idleThreads) {
                LockSupport.unpark(thread);
            }
        }
        // This ends the starter's thread, but still lets it start those that the waiting calls need.
        starter.setCorePoolSize(0);
    }

    /** Makes sure that a thread is on its way if a call waits. An idle one is preferred, as the factory may be slow. */
    private void summonThread() {
        Thread idle;
        synchronized (this) {
            if (waitingCalls.isEmpty() || wakingThread != null) {
                return;
            }
            idle = idleThreads.poll();
            if (idle != null) {
                wakingThread = idle;
            } else if (isStartingThread) {
                return;
            } else {
                isStartingThread = true;
            }
        }
        try {
            if (idle != null) {
                LockSupport.unpark(idle);
            } else {
                starter.execute(this::startThread);
            }
        } catch (RuntimeException | Error error) {
            failWaitingCalls(error);
        }
    }

    private void startThread() {
        try {
            factory.newThread(this::work).start();
        } catch (Throwable error) {
            failWaitingCalls(error);
        }
    }

    /** The calls would otherwise wait for a running handler, or for ever. */
    private void failWaitingCalls(Throwable cause) {
        while (true) {
            C call;
            synchronized (this) {
                call = waitingCalls.poll();
                if (call == null) {
                    isStartingThread = false;
                    return;
                }
            }
            onFailure.accept(call, cause);
        }
    }

    private void work() {
        synchronized (this) {
            isStartingThread = false;
        }
        try {
            for (var call = takeCall(); call != null; call = takeCall()) {
                summonThread();
                // An interrupt that has come between two calls is meant for neither.
                Thread.interrupted();
                call.run();
            }
        } finally {
            // If an error ends this thread, the waiting calls may have been counting on it.
            summonThread();
        }
    }

    /** Waits for a call. Returns {@code null} if the thread should end. */
    private C takeCall() {
        var deadline = System.nanoTime() + IDLE_NANOS;
        for (var nanosLeft = IDLE_NANOS; ; nanosLeft = deadline - System.nanoTime()) {
            synchronized (this) {
                if (!waitingCalls.isEmpty() || isShutDown || nanosLeft <= 0) {
                    return waitingCalls.poll();
                }
                idleThreads.push(Thread.currentThread());
            }
            try {
                // An interrupted thread would not park.
                Thread.interrupted();
                LockSupport.parkNanos(this, nanosLeft);
            } finally {
                stopIdling();
            }
        }
    }

    private synchronized void stopIdling() {
        if (wakingThread == Thread.currentThread()) {
            wakingThread = null;
        } else {
            idleThreads.remove(Thread.currentThread());
        }
    }
}
