package kv.client;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import com.google.protobuf.ByteString;
import java.math.BigInteger;
import java.time.Instant;
import java.time.OffsetDateTime;
import java.time.ZoneOffset;
import java.time.ZonedDateTime;
import java.time.format.DateTimeFormatter;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.List;
import java.util.Locale;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/**
 * Builds readable keys that sort by their parts, and are the same in the clients of all languages.
 *
 * <p>{@code OrderedKey.of("by-user", "ann", 42)} is {@code by-user/ann/00000000000000000042}. A part is one of:
 *
 * <ul>
 *   <li>a {@link String}, in which {@code %}, {@code /}, braces and characters below U+0020 are escaped as {@code %XX};
 *   <li>a {@link Byte}, {@link Short}, {@link Integer}, {@link Long} or {@link BigInteger} from -2^63 to 2^64 - 1;
 *   <li>an {@link Instant}, {@link OffsetDateTime} or {@link ZonedDateTime} of the years 1 to 9999, which is written in
 *       UTC and truncated to microseconds.
 * </ul>
 *
 * <p>Integers and times sort exactly. Strings sort by their escaped bytes and the following slash, so {@code Ann Lee/}
 * precedes {@code Ann/}.
 */
public final class OrderedKey {
    private static final String SEPARATOR = "/";
    private static final Pattern RESERVED = Pattern.compile("[%/{}\\x00-\\x1F]");
    private static final Pattern ESCAPE = Pattern.compile("%(\\p{XDigit}{2})?");
    private static final HexFormat HEX = HexFormat.of().withUpperCase();

    private static final int DIGITS = 20;
    private static final BigInteger NEGATIVE_OFFSET = BigInteger.TEN.pow(DIGITS);
    private static final BigInteger INTEGER_MIN = BigInteger.valueOf(Long.MIN_VALUE);
    private static final BigInteger INTEGER_MAX = BigInteger.TWO.pow(64).subtract(BigInteger.ONE);

    private static final Instant TIME_START = Instant.parse("0001-01-01T00:00:00Z");
    private static final Instant TIME_END = Instant.parse("+10000-01-01T00:00:00Z");
    private static final DateTimeFormatter TIME = DateTimeFormatter.ofPattern(
                    "uuuuMMdd'T'HHmmss.SSSSSS'Z'", Locale.ROOT)
            .withZone(ZoneOffset.UTC);

    private OrderedKey() {}

    /**
     * Joins one or more parts with slashes.
     *
     * @throws KvException.InvalidRequest if a part has another type or is out of range
     */
    public static String of(Object... parts) {
        if (parts.length == 0) {
            throw KvException.invalid("parts", "a key needs at least one part");
        }
        return Arrays.stream(parts).map(OrderedKey::encode).collect(Collectors.joining(SEPARATOR));
    }

    /** Returns the prefix of all keys that have these parts and at least one more. */
    public static String prefix(Object... parts) {
        return of(parts) + SEPARATOR;
    }

    /**
     * Returns the parts of a key. Strings are unescaped, and integers and times stay as the key has them.
     *
     * @throws KvException.InvalidRequest if the key has a malformed escape, or a part that is not UTF-8
     */
    public static List<String> split(Bytes key) {
        // In this character set, each character is one byte.
        String[] parts = key.wire.toString(ISO_8859_1).split(SEPARATOR, -1);
        return Arrays.stream(parts).map(OrderedKey::unescape).toList();
    }

    public static List<String> split(String key) {
        return split(Bytes.of(wellFormed("key", key)));
    }

    private static String encode(Object part) {
        return switch (requireNonNull(part, "a part of a key is null")) {
            case String text -> escape(text);
            case Byte _, Short _, Integer _, Long _ -> integer(BigInteger.valueOf(((Number) part).longValue()));
            case BigInteger number -> integer(number);
            case Instant instant -> time(instant);
            case OffsetDateTime time -> time(time.toInstant());
            case ZonedDateTime time -> time(time.toInstant());
            default ->
                throw KvException.invalid(
                        "parts",
                        "a part must be a string, an integer or a time with a zone, is a "
                                + part.getClass().getTypeName());
        };
    }

    private static String integer(BigInteger number) {
        if (number.compareTo(INTEGER_MIN) < 0 || number.compareTo(INTEGER_MAX) > 0) {
            throw KvException.invalid("parts", "an integer must be between -2^63 and 2^64 - 1, is " + number);
        }
        if (number.signum() < 0) {
            return "-" + NEGATIVE_OFFSET.add(number);
        }
        String digits = number.toString();
        return "0".repeat(DIGITS - digits.length()) + digits;
    }

    private static String time(Instant instant) {
        if (instant.isBefore(TIME_START) || !instant.isBefore(TIME_END)) {
            throw KvException.invalid("parts", "a time must be in the years 1 to 9999, is " + instant);
        }
        return TIME.format(instant);
    }

    /** UTF-8 would replace an unpaired surrogate with "?", so that two strings would share a key. */
    private static String wellFormed(String field, String text) {
        if (!UTF_8.newEncoder().canEncode(text)) {
            throw KvException.invalid(field, "a string must not contain an unpaired surrogate");
        }
        return text;
    }

    private static String escape(String text) {
        return RESERVED.matcher(wellFormed("parts", text))
                .replaceAll(found -> "%" + HEX.toHexDigits((byte) found.group().charAt(0)));
    }

    private static String unescape(String part) {
        String bytes = ESCAPE.matcher(part).replaceAll(found -> {
            if (found.group(1) == null) {
                throw KvException.invalid("key", "has a % without two hexadecimal digits");
            }
            return Matcher.quoteReplacement(Character.toString(HexFormat.fromHexDigits(found.group(1))));
        });
        ByteString text = ByteString.copyFrom(bytes, ISO_8859_1);
        if (!text.isValidUtf8()) {
            throw KvException.invalid("key", "has a part that is not UTF-8");
        }
        return text.toStringUtf8();
    }
}
