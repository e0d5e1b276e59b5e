package kv.client;

import java.util.ArrayList;
import java.util.List;

/**
 * A holder of a lock, or a client that is waiting for it.
 *
 * @param token the fencing token, which also orders the queue
 */
public record Claim(String owner, LockMode mode, long token, boolean holds) {
    /** The claims that these keys are, the first first. Nobody holds a lock beside, or after, an exclusive claim. */
    static List<Claim> read(List<Entry> entries) {
        List<Entry> queue = new ArrayList<>(entries);
        queue.sort((one, other) -> Long.compareUnsigned(one.version(), other.version()));
        List<Claim> claims = new ArrayList<>();
        boolean isTaken = false;
        for (Entry entry : queue) {
            String[] words = entry.text().split(" ", 2);
            LockMode mode = mode(words[0]);
            boolean hasRoom = mode instanceof LockMode.Among among
                    ? claims.size() < among.most()
                    : mode instanceof LockMode.Shared || claims.isEmpty();
            claims.add(new Claim(words.length > 1 ? words[1] : "", mode, entry.version(), hasRoom && !isTaken));
            isTaken |= mode instanceof LockMode.Exclusive;
        }
        return List.copyOf(claims);
    }

    /** What a later version wrote and this one does not know is taken for exclusive. */
    private static LockMode mode(String word) {
        if (word.matches("among:\\d{1,10}")) {
            return new LockMode.Among(Long.parseLong(word.substring("among:".length())));
        }
        return word.equals("shared") ? LockMode.SHARED : LockMode.EXCLUSIVE;
    }
}
