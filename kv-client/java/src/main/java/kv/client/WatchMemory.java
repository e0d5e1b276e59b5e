package kv.client;

import java.lang.ref.PhantomReference;
import java.lang.ref.ReferenceQueue;
import java.util.HashSet;
import java.util.Set;

/** Accounts for the estimated memory of all watch buffers of one client. Thread-safe. */
final class WatchMemory {
    /** The total at which each buffer shrinks to {@link Unread#MEMORY_BYTES_MIN}. */
    static final int BYTES_MAX = 64 << 20;

    /** The memory of one buffer. It is also returned if a watcher is garbage-collected without having been closed. */
    final class Share extends PhantomReference<Unread> {
        private long bytes;

        Share(Unread buffer) {
            super(buffer, collected);
        }

        void resize(long newBytes) {
            synchronized (WatchMemory.this) {
                total += newBytes - bytes;
                bytes = newBytes;
                if (bytes == 0) {
                    shares.remove(this);
                } else {
                    shares.add(this);
                }
            }
        }
    }

    private final ReferenceQueue<Unread> collected = new ReferenceQueue<>();

    /** Keeps the nonempty shares reachable, because an unreachable reference is never enqueued. */
    private final Set<Share> shares = new HashSet<>();

    private long total;

    synchronized long bytes() {
        while (collected.poll() instanceof Share share) {
            share.resize(0);
        }
        return total;
    }
}
