package kv.client;

import com.google.protobuf.ByteString;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/**
 * The definition of a consumer group. The clients of all languages store it, and the group's state, in the same keys.
 *
 * @param prefix empty if the group consumes all keys
 */
public record ConsumerGroup(String name, Bytes prefix, int partitions) {
    static final String KEY_PREFIX = "consumer:{";
    private static final ByteString KEY_PREFIX_BYTES = ByteString.copyFromUtf8(KEY_PREFIX);
    private static final Pattern KEY = Pattern.compile(Pattern.quote(KEY_PREFIX) + "([^}]+)}");
    private static final Pattern STATE_KEY =
            Pattern.compile("consumer:\\{[^{}]+\\}(:part:[0-9]+|:(members|reader:[0-9]+)(:[0-9a-fA-F]{16})?)?");
    private static final ByteString FIRST_POSITION = ByteString.copyFromUtf8(":part:0");
    private static final Pattern PARTITIONS = Pattern.compile("([1-9][0-9]{0,4}) ");

    /** Returns empty unless the entry is a group's definition. */
    static Optional<ConsumerGroup> parse(Entry entry) {
        Matcher key = KEY.matcher(entry.key().text());
        Matcher value = PARTITIONS.matcher(entry.text());
        if (!key.matches() || !value.lookingAt()) {
            return Optional.empty();
        }
        Bytes prefix = new Bytes(entry.value().wire.substring(value.end()));
        return Optional.of(new ConsumerGroup(key.group(1), prefix, Integer.parseInt(value.group(1))))
                .filter(group -> group.partitions <= Keys.SLOTS);
    }

    /** Returns whether groups use a key of this form. Other keys with their prefix are an application's. */
    static boolean isState(Bytes key) {
        return key.wire.startsWith(KEY_PREFIX_BYTES)
                && STATE_KEY
                        .matcher(key.wire.toString(StandardCharsets.ISO_8859_1))
                        .matches();
    }

    /** Omits the state of groups from one commit, or each acknowledgement would cause a delivery. */
    static List<Event> deliverable(List<Event> commit) {
        Set<Bytes> matching =
                commit.stream().map(Event::key).filter(ConsumerGroup::isState).collect(Collectors.toSet());
        // Unlike an application's key of the same form, a definition changes together with its first position.
        Set<Bytes> state = matching.stream()
                .filter(key ->
                        !key.text().endsWith("}") || matching.contains(new Bytes(key.wire.concat(FIRST_POSITION))))
                .collect(Collectors.toSet());
        return commit.stream().filter(event -> !state.contains(event.key())).toList();
    }

    /** The key of the definition, which is also the prefix of all other keys. */
    static Bytes key(String name) {
        return Bytes.of(KEY_PREFIX + name + "}");
    }

    Bytes value() {
        return new Bytes(Bytes.of(partitions + " ").wire.concat(prefix.wire));
    }

    /** Holds while this is the stored definition, even if the group was restored or created again with it. */
    Condition isDefined() {
        return Condition.value(key(name), value());
    }

    KvException deleted() {
        return KvException.of("NOT_FOUND", Outcome.NOT_APPLIED, "consumer \"" + name + "\" was deleted");
    }

    KvException replaced() {
        return KvException.refused("consumer \"" + name
                + "\" was deleted and created again with another prefix or number of partitions: leave it and"
                + " join again");
    }

    /** The base key of the shared lock that all members hold. */
    String membersKey() {
        return key(name).text() + ":members";
    }

    /** The base key of the lock that a partition's reader holds. */
    String readerKey(int partition) {
        return key(name).text() + ":reader:" + partition;
    }

    Bytes positionKey(int partition) {
        return Bytes.of(key(name).text() + ":part:" + partition);
    }

    Watch watch(int partition, Position after) {
        return Watch.prefix(prefix)
                .slots(firstSlot(partition), firstSlot(partition + 1) - 1)
                .after(after);
    }

    private int firstSlot(int partition) {
        return Keys.SLOTS * partition / partitions;
    }
}
