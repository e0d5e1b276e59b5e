package kv.client;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Optional;
import kv.v1.Kv;

/** The queue of a watch's undelivered commits. The event loop produces, and the caller's threads consume. */
final class Unread {
    /** The encoded size at which the watch is paused. The queue exceeds it by at most one message or commit. */
    static final int BYTES_MAX = 4 << 20;

    /** The memory at which the watch is paused while its client is at {@link WatchMemory#BYTES_MAX}. */
    static final int MEMORY_BYTES_MIN = 32 << 10;

    /** The memory of a change apart from its keys and values. */
    private static final int CHANGE_OVERHEAD_BYTES = 256;

    private record Queued(Commit commit, long bytes) {
        long memoryBytes() {
            return bytes + (long) commit.events().size() * CHANGE_OVERHEAD_BYTES;
        }
    }

    private final WatchMemory clientMemory;
    private final WatchMemory.Share share;

    private final Deque<Queued> commits = new ArrayDeque<>();
    private long bytes;
    private long memoryBytes;

    /** Of a commit whose rest is still to come. */
    private final List<Kv.KeyChange> begun = new ArrayList<>();

    /** Up to where the caller has it, and up to where it has come. */
    private Position taken;

    private Position received;

    Unread(Position after, WatchMemory clientMemory) {
        this.clientMemory = clientMemory;
        share = clientMemory.new Share(this);
        taken = after;
        received = after;
    }

    synchronized void started(Position position) {
        received = position;
    }

    /** Discards a partly received commit, which the node sends again in full when the watch resumes. */
    synchronized void stopped() {
        begun.clear();
    }

    synchronized void add(Kv.WatchChanges changes) {
        begun.addAll(changes.getChangesList());
        if (changes.getGoesOn()) {
            return;
        }
        if (commits.isEmpty()) {
            taken = received;
        }
        List<Event> events = new ArrayList<>();
        long commitBytes = 0;
        for (int at = 0; at < begun.size(); at++) {
            long place = begun.get(at).getPlace();
            events.add(Event.of(begun.get(at)));
            commitBytes += begun.get(at).getSerializedSize();
            if (at + 1 == begun.size() || begun.get(at + 1).getPlace() != place) {
                reach(changes, place);
                Queued queued = new Queued(new Commit(List.copyOf(events), received), commitBytes);
                commits.add(queued);
                bytes += queued.bytes;
                memoryBytes += queued.memoryBytes();
                commitBytes = 0;
                events.clear();
            }
        }
        share.resize(memoryBytes);
        begun.clear();
        reach(changes, changes.getPosition().getPlace());
    }

    private void reach(Kv.WatchChanges changes, long place) {
        if (changes.hasPosition()) {
            received = received.reach(
                    changes.getPosition().toBuilder().setPlace(place).build());
        }
    }

    /** Counts only complete commits, so that a watch makes progress however large a commit is. */
    synchronized boolean isFull() {
        boolean isClientFull = clientMemory.bytes() >= WatchMemory.BYTES_MAX;
        return bytes >= BYTES_MAX || (isClientFull && memoryBytes >= MEMORY_BYTES_MIN);
    }

    synchronized Optional<Commit> peek() {
        return Optional.ofNullable(commits.peek()).map(Queued::commit);
    }

    /** The caller has what {@link #peek} gave. */
    synchronized void take() {
        Queued first = commits.remove();
        taken = first.commit.position();
        bytes -= first.bytes;
        memoryBytes -= first.memoryBytes();
        share.resize(memoryBytes);
    }

    /** Discards the changes. The first commit's position remains, since it may be delivered but not yet taken. */
    synchronized void close() {
        Queued first = commits.peek();
        if (first != null) {
            if (commits.size() > 1) {
                received = first.commit.position();
            }
            commits.clear();
            commits.add(new Queued(new Commit(List.of(), first.commit.position()), 0));
        }
        bytes = 0;
        memoryBytes = 0;
        share.resize(0);
    }

    synchronized Position taken() {
        return commits.isEmpty() ? received : taken;
    }

    synchronized Position received() {
        return received;
    }
}
