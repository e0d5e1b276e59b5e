package kv.client;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Optional;
import kv.v1.Kv;

/** The queue of a watch's undelivered commits. The event loop produces, and the caller's threads consume. */
final class Unread {
    /** The size at which the watch is paused. The queue exceeds it by at most one message, or one larger commit. */
    static final int BYTES_MAX = 1 << 20;

    /** The memory of a change apart from its keys and values. */
    private static final int CHANGE_OVERHEAD_BYTES = 256;

    private record Queued(Commit commit, long bytes) {}

    private final Deque<Queued> commits = new ArrayDeque<>();
    private long bytes;

    /** Of a commit whose rest is still to come. */
    private final List<Kv.KeyChange> begun = new ArrayList<>();

    /** Up to where the caller has it, and up to where it has come. */
    private Position taken;

    private Position received;

    Unread(Position after) {
        taken = after;
        received = after;
    }

    /** A node begins to tell, and tells a commit that was cut off from its beginning. */
    synchronized void started(Position position) {
        begun.clear();
        received = position;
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
            commitBytes += begun.get(at).getSerializedSize() + CHANGE_OVERHEAD_BYTES;
            if (at + 1 == begun.size() || begun.get(at + 1).getPlace() != place) {
                reach(changes, place);
                commits.add(new Queued(new Commit(List.copyOf(events), received), commitBytes));
                bytes += commitBytes;
                commitBytes = 0;
                events.clear();
            }
        }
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
        return bytes >= BYTES_MAX;
    }

    synchronized Optional<Commit> peek() {
        return Optional.ofNullable(commits.peek()).map(Queued::commit);
    }

    /** The caller has what {@link #peek} gave. */
    synchronized void take() {
        Queued first = commits.remove();
        taken = first.commit.position();
        bytes -= first.bytes;
    }

    synchronized Position taken() {
        return commits.isEmpty() ? received : taken;
    }

    synchronized Position received() {
        return received;
    }
}
