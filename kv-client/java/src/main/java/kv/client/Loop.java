package kv.client;

import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import org.jspecify.annotations.Nullable;

/**
 * The client's single-threaded event loop. Only this thread accesses routes, sessions, connections and gRPC listeners,
 * so they need no locks. It never blocks, and runs no code of the caller except request listeners and loggers.
 */
final class Loop implements Executor {
    private final ScheduledThreadPoolExecutor executor;
    private volatile @Nullable Thread thread;

    Loop() {
        executor = new ScheduledThreadPoolExecutor(1, task -> {
            Thread made = new Thread(task, "kv-client-loop");
            made.setDaemon(true);
            thread = made;
            return made;
        });
        executor.setRemoveOnCancelPolicy(true);
        executor.setExecuteExistingDelayedTasksAfterShutdownPolicy(false);
    }

    /** From any thread. False once the loop is closed; a task that was taken is run. */
    synchronized boolean offer(Runnable task) {
        if (executor.isShutdown()) {
            return false;
        }
        executor.execute(loud(task));
        return true;
    }

    @Override
    public void execute(Runnable task) {
        offer(task);
    }

    /** Runs a task after so many nanoseconds, unless what this returns is run before. */
    synchronized Runnable schedule(long nanos, Runnable task) {
        if (executor.isShutdown()) {
            return () -> {};
        }
        Future<?> timer = executor.schedule(loud(task), nanos, TimeUnit.NANOSECONDS);
        return () -> timer.cancel(false);
    }

    /** The executor would keep what a task throws to itself. */
    private static Runnable loud(Runnable task) {
        return () -> {
            try {
                task.run();
            } catch (RuntimeException | Error bug) {
                Futures.report(bug);
            }
        };
    }

    boolean isCurrent() {
        return Thread.currentThread().equals(thread);
    }

    /** Takes no more tasks, and drops the timers. */
    synchronized void close() {
        executor.shutdown();
    }

    void awaitEnd(Deadline deadline) throws InterruptedException {
        Thread running = thread;
        if (running != null) {
            TimeUnit.NANOSECONDS.timedJoin(running, deadline.remaining());
        }
    }
}
