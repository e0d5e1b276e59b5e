package kv.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.time.Instant;
import java.time.LocalDateTime;
import java.time.ZoneId;
import java.util.List;
import org.junit.jupiter.api.Test;

/** The Java types of a key's parts. The shared vectors cover the format. */
final class OrderedKeyTest {
    @Test
    void equalValuesOfDifferentTypesGiveTheSameKey() {
        assertEquals(OrderedKey.of(-7L, 7L, 7L), OrderedKey.of((byte) -7, (short) 7, 7));
        Instant time = Instant.parse("2030-01-04T17:38:05Z");
        assertEquals(OrderedKey.of(time), OrderedKey.of(time.atZone(ZoneId.of("Asia/Tokyo"))));
    }

    @Test
    void otherTypesAndIllFormedTextAreRefused() {
        String unpaired = String.valueOf(Character.MIN_HIGH_SURROGATE);
        for (Object part :
                List.of(true, 1.0, 'a', new byte[1], Bytes.EMPTY, LocalDateTime.MIN, Instant.MAX, unpaired)) {
            assertThrows(KvException.InvalidRequest.class, () -> OrderedKey.of("a", part));
        }
        assertThrows(KvException.InvalidRequest.class, () -> OrderedKey.split(unpaired));
    }

    @Test
    void anEscapeMayStandForAnyByte() {
        assertEquals(List.of("$1\\"), OrderedKey.split("%241%5c"));
    }
}
