package kv.client;

import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HexFormat;
import java.util.List;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/** The immutable resume position of a watch. It can be stored, and a client in any language can resume from it. */
public final class Position {
    static final Position NONE = new Position(List.of());

    /** They do not overlap, and stand in the order of their keys. */
    final List<Kv.WatchPosition> parts;

    private Position(List<Kv.WatchPosition> parts) {
        this.parts = parts;
    }

    /** Parses the output of {@link #toBytes}. */
    public static Position fromBytes(byte[] stored) {
        try {
            List<Kv.WatchPosition> told = Kv.WatchStarted.parseFrom(stored).getPositionsList();
            if (told.isEmpty() || told.stream().anyMatch(part -> range(part).isEmpty())) {
                throw damaged();
            }
            return of(told);
        } catch (InvalidProtocolBufferException unreadable) {
            throw damaged();
        }
    }

    private static KvException damaged() {
        return KvException.invalid("position", "is not a valid watch position");
    }

    /** Serializes the position for storage. */
    public byte[] toBytes() {
        return Kv.WatchStarted.newBuilder().addAllPositions(parts).build().toByteArray();
    }

    static Position of(List<Kv.WatchPosition> told) {
        Position position = NONE;
        for (Kv.WatchPosition part : told) {
            position = position.reach(part);
        }
        return position;
    }

    /** These keys were followed up to this place, whatever was known of them. */
    Position reach(Kv.WatchPosition reached) {
        KeyRange range = range(reached);
        List<Kv.WatchPosition> next = new ArrayList<>(parts.size() + 2);
        for (Kv.WatchPosition part : parts) {
            KeyRange own = range(part);
            if (!own.overlaps(range)) {
                next.add(part);
                continue;
            }
            if (own.start().isBefore(range.start())) {
                next.add(part.toBuilder().setEnd(reached.getStart()).build());
            }
            if (!range.end().isEmpty() && own.endsAfter(range.end())) {
                next.add(part.toBuilder().setStart(reached.getEnd()).build());
            }
        }
        next.add(reached);
        next.sort(Comparator.comparing(Kv.WatchPosition::getStart, ByteString.unsignedLexicographicalComparator()));
        return new Position(next);
    }

    private static KeyRange range(Kv.WatchPosition part) {
        return KeyRange.of(part.getStart(), part.getEnd());
    }

    @Override
    public boolean equals(@Nullable Object other) {
        return other instanceof Position position && parts.equals(position.parts);
    }

    @Override
    public int hashCode() {
        return parts.hashCode();
    }

    @Override
    public String toString() {
        return HexFormat.of().formatHex(toBytes());
    }
}
