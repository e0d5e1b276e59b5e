package kv.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.stream.Stream;
import kv.v1.Kv;
import org.junit.jupiter.api.Test;

/** The limits of a watch's buffer, and of all buffers of a client. */
final class UnreadTest {
    private final WatchMemory memory = new WatchMemory();

    private Unread buffer() {
        return new Unread(Position.NONE, memory);
    }

    private static Unread add(Unread buffer, int commits, int valueBytes) {
        var entry = Kv.KeyValue.newBuilder().setValue(Bytes.of(new byte[valueBytes]).wire);
        for (int place = 1; place <= commits; place++) {
            buffer.add(Kv.WatchChanges.newBuilder()
                    .addChanges(Kv.KeyChange.newBuilder().setPlace(place).setEntry(entry))
                    .setPosition(Kv.WatchPosition.newBuilder().setPlace(place))
                    .build());
        }
        return buffer;
    }

    @Test
    void aBufferIsFullAtFourMebibytesOfEncodedChanges() {
        Unread buffer = add(buffer(), 35_000, 100);
        assertFalse(buffer.isFull());
        assertTrue(memory.bytes() > 2 * Unread.BYTES_MAX, "the client is charged the overhead");
        assertTrue(add(buffer, 5000, 100).isFull());
    }

    @Test
    void buffersShrinkWhileTheClientIsAtItsLimit() {
        Unread small = add(buffer(), 200, 1);
        List<Unread> large =
                Stream.generate(() -> add(buffer(), 1, 1 << 20)).limit(63).toList();
        assertFalse(small.isFull());
        Unread last = add(buffer(), 1, 1 << 20);
        assertTrue(small.isFull());
        assertFalse(add(buffer(), 1, 1).isFull(), "a watch that is read still advances");
        last.take();
        assertFalse(small.isFull());
        large.forEach(Unread::close);
    }

    @Test
    void closingReturnsTheMemoryOnceAndKeepsThePosition() {
        Unread buffer = add(buffer(), 3, 100);
        Commit delivered = buffer.peek().orElseThrow();
        buffer.close();
        buffer.close();
        assertEquals(Position.NONE, buffer.taken());
        buffer.take();
        assertEquals(delivered.position(), buffer.taken());
        assertEquals(0, memory.bytes());
    }

    @Test
    void aBufferThatIsNeverClosedReturnsItsMemoryWhenItIsCollected() throws InterruptedException {
        add(buffer(), 3, 100);
        Fake.await(() -> {
            System.gc();
            return memory.bytes() == 0;
        });
    }
}
