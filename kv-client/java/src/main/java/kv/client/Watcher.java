package kv.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.time.Duration;
import java.util.Iterator;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;

/**
 * The changes of the keys that are watched, commit after commit. It goes on by itself at another node when one is lost. One
 * thread reads it, and any may close it, which ends a loop over it.
 */
public final class Watcher implements Iterable<Commit>, AutoCloseable {
    private final Watching watching;

    Watcher(Watching watching) {
        this.watching = watching;
    }

    /**
     * Waits for the next commit; empty once the watcher is closed.
     *
     * @throws KvException.PositionCollected if what changed while no node could be reached is not known any more
     */
    public Optional<Commit> next() {
        return taken(watching.core.jobs.await(watching::peek));
    }

    /** The same; empty also if none came for so long. */
    public Optional<Commit> next(Duration most) {
        long nanos = Durations.positive("timeout", most).toNanos();
        Jobs jobs = watching.core.jobs;
        KvException late = KvException.of("DEADLINE_EXCEEDED", Outcome.NOT_APPLIED, "nothing changed");
        return taken(jobs.await(job -> {
            CompletableFuture<Optional<Commit>> first = watching.peek(job);
            Futures.whenEnded(first, jobs.loop.schedule(nanos, () -> job.stop(late)));
            return Futures.recover(
                    first, KvException.DeadlineExceeded.class, error -> completedFuture(Optional.empty()));
        }));
    }

    private Optional<Commit> taken(Optional<Commit> commit) {
        commit.ifPresent(any -> watching.unread.take());
        return commit;
    }

    /** Where it has come to with what it gave: another watch of the same keys can go on after that. */
    public Position position() {
        return watching.unread.taken();
    }

    @Override
    public Iterator<Commit> iterator() {
        return Stream.generate(this::next)
                .takeWhile(Optional::isPresent)
                .map(Optional::orElseThrow)
                .iterator();
    }

    @Override
    public void close() {
        watching.core.jobs.loop.execute(watching::close);
    }
}
