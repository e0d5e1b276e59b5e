package kv.client;

import java.nio.ByteBuffer;
import java.util.Optional;

/**
 * Converts user keys to encoded keys, by which data is partitioned into shards. An encoded key is the keyspace id (4
 * bytes, big endian), then in a hash keyspace the Redis Cluster hash slot (2 bytes), then the user key.
 */
record Keys(int keyspace, boolean hashed) {
    static final int SLOTS = 16_384;

    /** CRC16-XMODEM of the hash tag, or of the key if it has none. */
    static int slot(Bytes key) {
        int end = tagEnd(key);
        int from = end < 0 ? 0 : indexOf(key, '{', 0) + 1;
        int to = end < 0 ? key.size() : end;
        int crc = 0;
        for (int at = from; at < to; at++) {
            crc ^= (key.wire.byteAt(at) & 0xff) << 8;
            for (int bit = 0; bit < 8; bit++) {
                crc = (crc & 0x8000) == 0 ? crc << 1 : (crc << 1) ^ 0x1021;
            }
        }
        return crc & (SLOTS - 1);
    }

    /** Where the brace is that ends the hash tag; -1 if there is no tag. */
    private static int tagEnd(Bytes key) {
        int open = indexOf(key, '{', 0);
        int close = open < 0 ? -1 : indexOf(key, '}', open + 1);
        return close > open + 1 ? close : -1;
    }

    private static int indexOf(Bytes key, char wanted, int from) {
        for (int at = from; at < key.size(); at++) {
            if (key.wire.byteAt(at) == wanted) {
                return at;
            }
        }
        return -1;
    }

    Bytes encode(Bytes key) {
        return encode(hashed ? slot(key) : 0, key);
    }

    private Bytes encode(int slot, Bytes key) {
        ByteBuffer encoded = ByteBuffer.allocate((hashed ? 6 : 4) + key.size()).putInt(keyspace);
        if (hashed) {
            encoded.putShort((short) slot);
        }
        key.wire.copyTo(encoded);
        return Bytes.of(encoded.array());
    }

    /** All encoded keys of the keyspace. */
    KeyRange whole() {
        return new KeyRange(id(keyspace), keyspace == -1 ? Bytes.EMPTY : id(keyspace + 1));
    }

    private static Bytes id(int keyspace) {
        return Bytes.of(ByteBuffer.allocate(4).putInt(keyspace).array());
    }

    /** The encoded range of users' keys; empty if they lie in more than one slot. */
    Optional<KeyRange> range(KeyRange keys) {
        if (hashed && !hasOneTag(keys)) {
            return Optional.empty();
        }
        int slot = hashed ? slot(keys.start()) : 0;
        Bytes end = keys.end().isEmpty() ? whole().end() : encode(slot, keys.end());
        return Optional.of(new KeyRange(encode(slot, keys.start()), end));
    }

    private static boolean hasOneTag(KeyRange keys) {
        int end = tagEnd(keys.start());
        if (end < 0 || keys.end().isEmpty()) {
            return false;
        }
        KeyRange tagged = KeyRange.ofPrefix(new Bytes(keys.start().wire.substring(0, end + 1)));
        return !tagged.end().isBefore(keys.end());
    }
}
