package kv.client;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/** One client holds many watches at a real node, and an unread one delays no other. */
final class ManyWatchesTest extends LocalNode {
    /** More than the 1,024 streams of a connection. The long tier of tests/clients has 10,000. */
    private static final int WATCHES = 1100;

    @Test
    void manyWatchesWorkBesideOneThatOverflows() {
        Watcher unread = kv.watch(Watch.key("large"));
        List<AsyncWatcher> watchers =
                IntStream.range(0, WATCHES)
                        .mapToObj(user -> kv.async().watch(Watch.key("user/" + user)))
                        .toList()
                        .stream()
                        .map(CompletableFuture::join)
                        .toList();
        List<Long> versions = new ArrayList<>();
        for (int write = 0; write < 16; write++) {
            versions.add(kv.put("large", Bytes.of(new byte[Unread.BYTES_MAX / 8])));
        }
        for (int user = WATCHES - 1; user >= 0; user -= 101) {
            long version = kv.put("user/" + user, "");
            Commit commit = watchers.get(user).next().join().orElseThrow();
            assertEquals(version, commit.events().getFirst().version());
        }
        for (long version : versions) {
            assertEquals(
                    List.of(version),
                    unread.next().orElseThrow().events().stream()
                            .map(Event::version)
                            .toList());
        }
    }
}
