package kv.client;

import static java.util.Objects.requireNonNull;

import com.google.protobuf.ByteString;
import java.util.HexFormat;
import org.jspecify.annotations.Nullable;

/** An immutable byte string for keys and values, with the same ordering as in the cluster. */
public final class Bytes implements Comparable<Bytes> {
    /** The empty byte string. */
    public static final Bytes EMPTY = new Bytes(ByteString.EMPTY);

    final ByteString wire;

    Bytes(ByteString wire) {
        this.wire = wire;
    }

    /** Encodes text as UTF-8. */
    public static Bytes of(String text) {
        return new Bytes(ByteString.copyFromUtf8(requireNonNull(text, "a key or value is null")));
    }

    /** Copies an array. */
    public static Bytes of(byte[] bytes) {
        return new Bytes(ByteString.copyFrom(requireNonNull(bytes, "a key or value is null")));
    }

    /** Decodes the bytes as UTF-8. */
    public String text() {
        return wire.toStringUtf8();
    }

    /** Returns a copy of the bytes. */
    public byte[] toArray() {
        return wire.toByteArray();
    }

    public int size() {
        return wire.size();
    }

    public boolean isEmpty() {
        return wire.isEmpty();
    }

    boolean isBefore(Bytes other) {
        return compareTo(other) < 0;
    }

    @Override
    public int compareTo(Bytes other) {
        return ByteString.unsignedLexicographicalComparator().compare(wire, other.wire);
    }

    @Override
    public boolean equals(@Nullable Object other) {
        return other instanceof Bytes bytes && wire.equals(bytes.wire);
    }

    @Override
    public int hashCode() {
        return wire.hashCode();
    }

    /** Returns the bytes as text, or in hexadecimal if they are not valid text. */
    @Override
    public String toString() {
        return wire.isValidUtf8() ? text() : "0x" + HexFormat.of().formatHex(toArray());
    }
}
