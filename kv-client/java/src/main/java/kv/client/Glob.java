package kv.client;

import com.google.protobuf.ByteString;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.List;
import java.util.PrimitiveIterator;
import java.util.stream.IntStream;

/**
 * Matches keys against a scan's glob pattern, as nodes do (kv-proto/src/glob.rs).
 *
 * <p>Invariants: every byte string is a valid pattern; matching takes O(key length × pattern length) steps.
 */
final class Glob {
    private static final int BYTE_VALUES = 256;

    /** Is added to an escaped byte of a class, to distinguish it from the operators {@code ^} and {@code -}. */
    private static final int ESCAPED = BYTE_VALUES;

    /** A {@code *}, or the bytes that one position accepts. */
    private record Part(boolean isStar, BitSet accepted) {}

    private final List<Part> parts = new ArrayList<>();

    Glob(ByteString pattern) {
        PrimitiveIterator.OfInt rest = IntStream.range(0, pattern.size())
                .map(at -> Byte.toUnsignedInt(pattern.byteAt(at)))
                .iterator();
        while (rest.hasNext()) {
            int first = rest.nextInt();
            BitSet accepted = new BitSet(BYTE_VALUES);
            switch (first) {
                case '?' -> accepted.set(0, BYTE_VALUES);
                case '[' -> parseClass(rest, accepted);
                case '\\' -> accepted.set(rest.hasNext() ? rest.nextInt() : first);
                default -> accepted.set(first);
            }
            parts.add(new Part(first == '*', accepted));
        }
    }

    /** Parses a class after its opening bracket. An unclosed class extends to the end of the pattern. */
    private static void parseClass(PrimitiveIterator.OfInt rest, BitSet accepted) {
        List<Integer> listed = new ArrayList<>();
        while (rest.hasNext()) {
            int next = rest.nextInt();
            if (next == ']') {
                break;
            } else if (next != '\\') {
                listed.add(next);
            } else if (rest.hasNext()) {
                listed.add(rest.nextInt() + ESCAPED);
            }
        }
        boolean isNegated = !listed.isEmpty() && listed.getFirst() == '^';
        int index = isNegated ? 1 : 0;
        while (index < listed.size()) {
            int last = index + 2 < listed.size() && listed.get(index + 1) == '-' ? index + 2 : index;
            int one = listed.get(index) % ESCAPED;
            int other = listed.get(last) % ESCAPED;
            accepted.set(Math.min(one, other), Math.max(one, other) + 1);
            index = last + 1;
        }
        if (isNegated) {
            accepted.flip(0, BYTE_VALUES);
        }
    }

    /** Returns whether the whole key matches. */
    boolean matches(ByteString key) {
        int index = 0;
        int offset = 0;
        // The part after the last *, and where the * ends in the key. On a mismatch, the * takes one more byte.
        int afterStar = 0;
        int starEnd = 0;
        while (offset < key.size()) {
            boolean hasPart = index < parts.size();
            if (hasPart && parts.get(index).isStar()) {
                afterStar = ++index;
                starEnd = offset;
            } else if (hasPart && parts.get(index).accepted().get(Byte.toUnsignedInt(key.byteAt(offset)))) {
                index++;
                offset++;
            } else if (afterStar > 0) {
                index = afterStar;
                offset = ++starEnd;
            } else {
                return false;
            }
        }
        return parts.stream().skip(index).allMatch(Part::isStar);
    }
}
