package kv.client;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/** How many parts of a read of many keys are in flight. */
final class FanOutTest {
    private static void assertPartsPerNode(int nodes, int keyCount, int perNode) {
        List<Bytes> keys = Collections.nCopies(keyCount, Bytes.of("k"));
        FanOut fanOut = new FanOut();
        for (int number = 0; number < 20 * nodes; number++) {
            fanOut.add(new FanOut.Part(number / 20, keys));
        }
        int[] started = new int[nodes];
        for (var part = fanOut.start(); part.isPresent(); part = fanOut.start()) {
            started[(int) part.get().node()]++;
        }
        int[] expected = new int[nodes];
        Arrays.fill(expected, perNode);
        assertArrayEquals(expected, started);
        fanOut.finish(new FanOut.Part(0, keys));
        assertEquals(0, fanOut.start().orElseThrow().node());
        assertEquals(Optional.empty(), fanOut.start());
    }

    @Test
    void partsInFlightAreLimitedByNodeAndByBytes() {
        assertPartsPerNode(3, 4096, 16);
        assertPartsPerNode(16, 1, 8);
        assertPartsPerNode(16, 4096, 4);
    }

    @Test
    void aReadAsks48ShardsOfThreeNodesAtOnce() {
        try (Fake fake = new Fake();
                KvClient kv = Fake.patient(fake.nodes(3, 48)).build()) {
            for (int number = 0; number < 48; number++) {
                fake.tell("reply n" + (number % 3 + 1) + " hold");
            }
            var read = kv.async()
                    .getMany(IntStream.range(0, 1000).mapToObj(String::valueOf).toArray(String[]::new));
            assertEquals(48, Set.copyOf(fake.sent(48)).size());
            assertTrue(read.cancel(false));
        }
    }
}
