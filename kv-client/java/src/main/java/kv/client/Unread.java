package kv.client;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Optional;
import kv.v1.Kv;

/** The queue of a watch's undelivered commits. The event loop produces, and the caller's threads consume. */
final class Unread {
    private final Deque<Commit> commits = new ArrayDeque<>();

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
        for (int at = 0; at < begun.size(); at++) {
            long place = begun.get(at).getPlace();
            events.add(Event.of(begun.get(at)));
            if (at + 1 == begun.size() || begun.get(at + 1).getPlace() != place) {
                reach(changes, place);
                commits.add(new Commit(List.copyOf(events), received));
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

    synchronized Optional<Commit> peek() {
        return Optional.ofNullable(commits.peek());
    }

    /** The caller has what {@link #peek} gave. */
    synchronized void take() {
        taken = commits.remove().position();
    }

    synchronized Position taken() {
        return commits.isEmpty() ? received : taken;
    }

    synchronized Position received() {
        return received;
    }
}
