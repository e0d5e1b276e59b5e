package kv.client;

import static java.util.Objects.requireNonNull;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.stream.Stream;

/** The read set and write buffer of one transaction attempt. Shared by the caller's threads and the event loop. */
final class Footprint {
    private record Written(Optional<Entry> entry, Expiry expiry) {}

    /** Was read before the function ran, since it was needed the last time. */
    private final Map<Bytes, Optional<Entry>> ahead = new HashMap<>();

    /** As found first. */
    private final NavigableMap<Bytes, Optional<Entry>> reads = new TreeMap<>();

    private final NavigableMap<Bytes, Written> writes = new TreeMap<>();

    /** Of which all keys were read; none touches another. */
    private final List<KeyRange> ranges = new ArrayList<>();

    /** How many requests read all this, each at one moment. */
    private int requests;

    /** A key was found otherwise than before: whatever is there at the commit, this run has seen two states. */
    private boolean isTorn;

    synchronized void readAhead(Bytes key, Optional<Entry> found) {
        ahead.put(key, found);
    }

    /** Whether no node need be asked for the key. */
    synchronized boolean knows(Bytes key) {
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

    synchronized Optional<Entry> read(Bytes key, Optional<Entry> found) {
        requests++;
        return note(key, found);
    }

    /** Keeps what was found of a key unless it was read before, by itself or as one of a range; gives what counts. */
    private Optional<Entry> note(Bytes key, Optional<Entry> found) {
        if (!reads.containsKey(key) && !isInRange(key)) {
            reads.put(key, found);
        }
        Optional<Entry> first = reads.getOrDefault(key, Optional.empty());
        isTorn |= !first.equals(found);
        return first;
    }

    /** Takes in all keys of a range; gives them as the transaction sees them. */
    synchronized List<Entry> read(KeyRange range, List<Entry> found, int pages) {
        requests += pages;
        found.forEach(entry -> note(entry.key(), Optional.of(entry)));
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
        writes.put(
                requireNonNull(key, "key"),
                new Written(value.map(bytes -> new Entry(key, bytes, 0)), requireNonNull(expiry, "expiry")));
    }

    synchronized long deletedWithin(KeyRange range) {
        return within(writes, range).values().stream()
                .filter(written -> written.entry.isEmpty())
                .count();
    }

    synchronized boolean isTorn() {
        return isTorn;
    }

    synchronized boolean hasWrites() {
        return !writes.isEmpty();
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
        Batch batch = new Batch();
        reads.forEach((key, found) -> batch.require(
                found.map(entry -> Condition.version(key, entry.version())).orElseGet(() -> Condition.absent(key))));
        ranges.forEach(range -> batch.require(Condition.noOthers(range)));
        return batch;
    }

    synchronized Batch commit() {
        Batch batch = conditions();
        writes.forEach((key, written) -> written.entry.ifPresentOrElse(
                entry -> batch.put(key, entry.value(), written.expiry), () -> batch.delete(key)));
        return batch;
    }
}
