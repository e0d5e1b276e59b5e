package kv.client;

import com.google.protobuf.ByteString;
import java.security.SecureRandom;
import java.util.BitSet;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/**
 * Assigns a client id and a sequence number to each write, so that a retried write is applied exactly once.
 *
 * <p>Invariants: a sequence number is never reused; the lowest unfinished sequence never passes a pending write.
 */
final class Session {
    /** A shard remembers no more writes of one client id, from the lowest unfinished one to the newest. */
    private static final int WINDOW_MAX = 1024;

    private static final SecureRandom RANDOM = new SecureRandom();

    private final ByteString client;

    /** Of the writes in the window, by their sequence modulo its size. */
    private final BitSet finished = new BitSet();

    private long lowest = 1;
    private long next = 1;

    private Session() {
        byte[] id = new byte[16];
        RANDOM.nextBytes(id);
        client = ByteString.copyFrom(id);
    }

    /** A number that no other process draws; never 0. */
    static long drawId() {
        long id = RANDOM.nextLong();
        return id == 0 ? 1 : id;
    }

    /** The writes of one route: one that waits long for its shard then does not make the others remember replies. */
    static final class Lane {
        private @Nullable Session current;

        /** Goes on under a new client id before later writes would push a waiting one out. */
        Write begin() {
            if (current == null || current.next - current.lowest >= WINDOW_MAX) {
                current = new Session();
            }
            return new Write(current, current.next++);
        }
    }

    /** A write that is awaited. */
    record Write(Session session, long sequence) {
        /** For one attempt. */
        Kv.Session wire() {
            return Kv.Session.newBuilder()
                    .setClientId(session.client)
                    .setSequence(sequence)
                    .setLowestUnfinished(session.lowest)
                    .build();
        }

        /** Once, when nobody waits for it any more. */
        void finish() {
            session.finished.set(index(sequence));
            while (session.finished.get(index(session.lowest))) {
                session.finished.clear(index(session.lowest++));
            }
        }

        private static int index(long sequence) {
            return (int) (sequence % WINDOW_MAX);
        }
    }
}
