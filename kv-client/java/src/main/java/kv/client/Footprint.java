package kv.client;

import static java.util.Objects.requireNonNull;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.NavigableSet;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.stream.Stream;
import kv.v1.Kv;

/** The read set and write buffer of one transaction attempt. Shared by the caller's threads and the event loop. */
final class Footprint {
    private record Written(Optional<Entry> entry, Expiry expiry) {}

    /**
     * The batch that commits a transaction.
     *
     * @param readConditions the number of conditions before the required ones
     * @param writes the number of operations before the adds
     */
    record CommitBatch(Batch batch, int readConditions, int writes) {}

    /** Was read before the function ran, since it was needed the last time. */
    private final Map<Bytes, Optional<Kv.KeyValue>> ahead = new HashMap<>();

    /** As found first. */
    private final NavigableMap<Bytes, Optional<Entry>> reads = new TreeMap<>();

    /** The existing keys among {@link #reads}, with their expiry. */
    private final Map<Bytes, Kv.KeyValue> rows = new HashMap<>();

    private final NavigableMap<Bytes, Written> writes = new TreeMap<>();

    /** The required conditions and the adds, each in call order. */
    private final Batch deferred = new Batch();

    private final NavigableSet<Bytes> added = new TreeSet<>();
    private final Set<Bytes> required = new TreeSet<>();

    /** Of which all keys were read; none touches another. */
    private final List<KeyRange> ranges = new ArrayList<>();

    /** How many requests read all this, each at one moment. */
    private int requests;

    /** A key was found otherwise than before: whatever is there at the commit, this run has seen two states. */
    private boolean isTorn;

    synchronized void readAhead(Bytes key, Optional<Kv.KeyValue> found) {
        ahead.put(key, found);
    }

    /** Whether no node need be asked for the key. */
    synchronized boolean knows(Bytes key) {
        checkNotAdded(key);
        if (writes.containsKey(key) || reads.containsKey(key) || isInRange(key)) {
            return true;
        }
        if (!ahead.containsKey(key)) {
            return false;
        }
        read(key, ahead.remove(key));
        return true;
    }

    /** A key that it knows, as it will be after the writes so far. */
    synchronized Optional<Entry> get(Bytes key) {
        Written written = writes.get(key);
        return written == null ? reads.getOrDefault(key, Optional.empty()) : written.entry;
    }

    synchronized Optional<Entry> read(Bytes key, Optional<Kv.KeyValue> found) {
        requests++;
        return note(key, found);
    }

    /** Keeps what was found of a key unless it was read before, by itself or as one of a range; gives what counts. */
    private Optional<Entry> note(Bytes key, Optional<Kv.KeyValue> row) {
        Optional<Entry> found = row.map(Entry::of);
        if (!reads.containsKey(key) && !isInRange(key)) {
            reads.put(key, found);
            row.ifPresent(stored -> rows.put(key, stored));
        }
        Optional<Entry> first = reads.getOrDefault(key, Optional.empty());
        isTorn |= !first.equals(found);
        return first;
    }

    /** Takes in all keys of a range; gives them as the transaction sees them. */
    synchronized List<Entry> read(KeyRange range, List<Kv.KeyValue> found, int pages) {
        requests += pages;
        found.forEach(row -> note(new Bytes(row.getKey()), Optional.of(row)));
        KeyRange joined = ranges.stream().filter(range::touches).reduce(range, KeyRange::span);
        ranges.removeIf(range::touches);
        ranges.add(joined);
        Set<Bytes> keys = new TreeSet<>(within(reads, range).keySet());
        keys.addAll(within(writes, range).keySet());
        return keys.stream().flatMap(key -> get(key).stream()).toList();
    }

    private static <V> Map<Bytes, V> within(NavigableMap<Bytes, V> map, KeyRange range) {
        return range.end().isEmpty() ? map.tailMap(range.start()) : map.subMap(range.start(), range.end());
    }

    private boolean isInRange(Bytes key) {
        return ranges.stream().anyMatch(range -> range.contains(key));
    }

    /** Without a value it deletes. */
    synchronized void write(Bytes key, Optional<Bytes> value, Expiry expiry) {
        checkNotAdded(requireNonNull(key, "key"));
        writes.put(key, new Written(value.map(bytes -> new Entry(key, bytes, 0)), requireNonNull(expiry, "expiry")));
    }

    /** Writes a key that it {@link #knows}, with the expiry that the key has after the writes so far. */
    synchronized void rewrite(Bytes key, Bytes value) {
        Written written = writes.get(key);
        Expiry expiry = written == null
                ? Optional.ofNullable(rows.get(key)).map(Expiry::of).orElse(Expiry.NEVER)
                : written.expiry;
        write(key, Optional.of(value), expiry);
    }

    synchronized void add(Bytes key, long delta, long min, long max, Expiry expiry) {
        if (writes.containsKey(requireNonNull(key, "key"))) {
            throw KvException.invalid("key", "a transaction cannot add to " + key + " after putting or deleting it");
        }
        deferred.add(key, delta, min, max, expiry);
        added.add(key);
    }

    synchronized void require(Condition condition) {
        deferred.require(condition);
        required.add(new Bytes(condition.wire.getKey()));
    }

    /** The sum of an add is unknown until the commit. */
    private void checkNotAdded(Bytes key) {
        if (added.contains(key)) {
            throw KvException.invalid("key", "a transaction cannot read, put or delete " + key + " after adding to it");
        }
    }

    synchronized void checkNotAdded(KeyRange range) {
        Bytes first = added.ceiling(range.start());
        if (first != null && range.contains(first)) {
            checkNotAdded(first);
        }
    }

    synchronized long deletedWithin(KeyRange range) {
        return within(writes, range).values().stream()
                .filter(written -> written.entry.isEmpty())
                .count();
    }

    synchronized boolean isTorn() {
        return isTorn;
    }

    /** Whether the commit needs a batch. A required condition does, even without a write. */
    synchronized boolean hasWrites() {
        return !writes.isEmpty() || !added.isEmpty() || !required.isEmpty();
    }

    synchronized boolean hasRanges() {
        return !ranges.isEmpty();
    }

    synchronized boolean isFromOneRequest() {
        return requests < 2;
    }

    /** In the order of their keys. */
    synchronized Map<Bytes, Optional<Entry>> reads() {
        return new TreeMap<>(reads);
    }

    /** The keys outside of ranges, which the next run is likely to need. */
    synchronized List<Bytes> singleKeys() {
        return Stream.concat(reads.keySet().stream(), writes.keySet().stream())
                .filter(key -> !isInRange(key))
                .distinct()
                .toList();
    }

    /** A range is named by its first key, whichever keys it holds by then. */
    synchronized List<Bytes> rangeNames() {
        return ranges.stream()
                .map(range -> range.start().isEmpty() ? Bytes.of(new byte[1]) : range.start())
                .toList();
    }

    /** That keys are as they were read, and that ranges hold no others. */
    synchronized Batch conditions() {
        Map<Bytes, Optional<Entry>> expected = reads();
        // A range condition exempts every key that another condition names, so a required one would hide a phantom.
        required.stream().filter(this::isInRange).forEach(key -> expected.putIfAbsent(key, Optional.empty()));
        Batch batch = new Batch();
        expected.forEach((key, found) -> batch.require(
                found.map(entry -> Condition.version(key, entry.version())).orElseGet(() -> Condition.absent(key))));
        ranges.forEach(range -> batch.require(Condition.noOthers(range)));
        return batch;
    }

    synchronized CommitBatch commit() {
        Batch batch = conditions();
        int readConditions = batch.build().getConditionsCount();
        writes.forEach((key, written) -> written.entry.ifPresentOrElse(
                entry -> batch.put(key, entry.value(), written.expiry), () -> batch.delete(key)));
        return new CommitBatch(batch.append(deferred), readConditions, writes.size());
    }
}
