package kv.client;

import java.time.Duration;
import java.util.Iterator;
import java.util.Optional;
import java.util.stream.Stream;

/**
 * Delivers changes one commit at a time, and resumes on another node if its node fails. Only one thread may read it.
 * Any thread may close it, which ends the iteration.
 */
public final class Watcher implements Iterable<Commit>, AutoCloseable {
    private final Watching watching;

    Watcher(Watching watching) {
        this.watching = watching;
    }

    /**
     * Waits for the next commit. Returns empty once the watcher is closed.
     *
     * @throws KvException.PositionCollected if changes that were missed during an outage have been compacted
     */
    public Optional<Commit> next() {
        return taken(watching.core.jobs.await(watching::peek));
    }

    /** Like {@link #next()}, but also returns empty if no commit arrives within {@code most}. */
    public Optional<Commit> next(Duration most) {
        long nanos = Durations.positive("timeout", most).toNanos();
        return taken(watching.core.jobs.await(job -> job.within(nanos, watching::peek)));
    }

    private Optional<Commit> taken(Optional<Commit> commit) {
        commit.ifPresent(any -> watching.unread.take());
        return commit;
    }

    /** Returns the position after the commits delivered so far. See {@link Watch#after(Position)}. */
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
