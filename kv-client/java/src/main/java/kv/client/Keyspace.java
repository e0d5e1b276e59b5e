package kv.client;

import static java.util.Objects.requireNonNull;

import java.time.Duration;
import java.util.Arrays;
import java.util.Collections;
import java.util.Iterator;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.Spliterator;
import java.util.Spliterators;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;
import org.jspecify.annotations.Nullable;

/**
 * A view of one keyspace with a timeout and a read mode. It is immutable, cheap to create and thread-safe. Calls block,
 * throw {@link KvException}, and can be interrupted.
 */
public sealed class Keyspace implements Puts<Long> permits KvClient {
    final Requests requests;

    Keyspace(Requests requests) {
        this.requests = requests;
    }

    /** Returns another keyspace of the same client. It need not exist yet, but calls fail until it does. */
    public Keyspace keyspace(String name) {
        return new Keyspace(requests.in(name));
    }

    /** Creates a hash keyspace with default settings. */
    public Keyspace createKeyspace(String name) {
        return createKeyspace(name, KeyspaceOptions.hash());
    }

    /**
     * Creates a keyspace, and returns it once it is ready. Fails with {@link KvException.AlreadyExists} if the name is
     * taken.
     */
    public Keyspace createKeyspace(String name, KeyspaceOptions options) {
        return requests.jobs().await(Keyspaces.create(requests, name, options).map(Keyspace::new));
    }

    /** Lists the keyspaces of the cluster by name. */
    public List<KeyspaceInfo> keyspaces() {
        return requests.jobs().await(Keyspaces.list(requests));
    }

    /** Deletes the named keyspace with all its data, irreversibly. Returns whether it existed. */
    public boolean deleteKeyspace(String name) {
        return requests.jobs().await(Keyspaces.delete(requests, name));
    }

    /** Returns a view with this timeout for each call, scan page or whole transaction. */
    public Keyspace withTimeout(Duration timeout) {
        return new Keyspace(requests.withTimeout(timeout));
    }

    /** Returns a view with this consistency level for reads outside transactions and locks. */
    public Keyspace withReads(ReadMode mode) {
        return new Keyspace(requests.withReads(mode));
    }

    /** Returns an asynchronous view of this keyspace. */
    public AsyncKeyspace async() {
        return new AsyncKeyspace(requests);
    }

    /** Reads a key. */
    public Optional<Entry> get(Bytes key) {
        return requests.jobs().await(requests.get(key));
    }

    public Optional<Entry> get(String key) {
        return get(Bytes.of(key));
    }

    /** Reads keys from any shards, and returns the results in request order. Not atomic across shards. */
    public List<Optional<Entry>> getMany(List<Bytes> keys) {
        return requests.jobs().await(GetMany.of(requests, keys));
    }

    public List<Optional<Entry>> getMany(String... keys) {
        return getMany(Arrays.stream(keys).map(Bytes::of).toList());
    }

    /** Writes a key and returns its new version. */
    @Override
    public Long put(Bytes key, Bytes value, Expiry expiry) {
        return requests.jobs().await(requests.put(key, value, expiry));
    }

    /** Deletes a key. A missing key is not an error. */
    public Deleted delete(Bytes key) {
        return requests.jobs().await(requests.delete(key));
    }

    public Deleted delete(String key) {
        return delete(Bytes.of(key));
    }

    /**
     * Deletes a range of keys, except leases, locks and consumer groups. The timeout applies to each step. If a step
     * fails after others have deleted keys, {@link KvException#deleted} counts those keys and the outcome is unknown.
     */
    public RangeDeleted deleteRange(DeleteRange range) {
        return requests.jobs().await(new RangeDeletion(requests, range));
    }

    public RangeDeleted deleteRange(String start, String end) {
        return deleteRange(DeleteRange.range(start, end));
    }

    /** Deletes the keys with a prefix, which must not be empty. See {@link #deleteRange(DeleteRange)}. */
    public RangeDeleted deletePrefix(Bytes prefix) {
        return deleteRange(DeleteRange.prefix(prefix));
    }

    public RangeDeleted deletePrefix(String prefix) {
        return deletePrefix(Bytes.of(prefix));
    }

    /**
     * Adds to a counter exactly once, without conflicting with concurrent increments. A counter is a decimal 64-bit
     * integer, and a missing key counts as 0. Any other value or an overflow fails with the reason {@code REFUSED}. The
     * expiry applies only if the call creates the key.
     */
    public Incremented increment(Bytes key, long delta, Expiry expiry) {
        return requests.jobs().await(requests.increment(key, delta, expiry));
    }

    public Incremented increment(String key, long delta, Expiry expiry) {
        return increment(Bytes.of(key), delta, expiry);
    }

    public Incremented increment(Bytes key, long delta) {
        return increment(key, delta, Expiry.NEVER);
    }

    public Incremented increment(String key, long delta) {
        return increment(key, delta, Expiry.NEVER);
    }

    /** Writes the condition's key if the condition holds. */
    public WriteResult compareAndSet(Condition condition, Bytes value, Expiry expiry) {
        return requests.jobs()
                .await(requests.compareAndSet(condition, Optional.of(requireNonNull(value, "value")), expiry));
    }

    public WriteResult compareAndSet(Condition condition, String value, Expiry expiry) {
        return compareAndSet(condition, Bytes.of(value), expiry);
    }

    public WriteResult compareAndSet(Condition condition, Bytes value) {
        return compareAndSet(condition, value, Expiry.NEVER);
    }

    public WriteResult compareAndSet(Condition condition, String value) {
        return compareAndSet(condition, value, Expiry.NEVER);
    }

    /** Deletes the condition's key if the condition holds. */
    public WriteResult compareAndDelete(Condition condition) {
        return requests.jobs().await(requests.compareAndSet(condition, Optional.empty(), Expiry.NEVER));
    }

    /** Applies the batch atomically if all its conditions hold, and otherwise writes nothing. */
    public WriteResult write(Batch batch) {
        return requests.jobs().await(requests.write(batch));
    }

    /** An alias of {@link #write}, under the name that all clients share. */
    public WriteResult batch(Batch batch) {
        return write(batch);
    }

    /** Like {@link #batch}, and also returns the sum of each add. */
    public Added batchWithValues(Batch batch) {
        return requests.jobs().await(requests.writeWithValues(batch));
    }

    /** Sets or removes a key's expiry, which creates a new version. Returns whether the key exists. */
    public boolean expire(Bytes key, Expiry expiry) {
        return requests.jobs().await(requests.expire(key, expiry));
    }

    public boolean expire(String key, Expiry expiry) {
        return expire(Bytes.of(key), expiry);
    }

    /** Returns a key's remaining TTL. */
    public TimeToLive timeToLive(Bytes key) {
        return requests.jobs().await(requests.timeToLive(key));
    }

    public TimeToLive timeToLive(String key) {
        return timeToLive(Bytes.of(key));
    }

    /**
     * Takes a snapshot of the keyspace, and returns its timestamp for {@link ReadMode#snapshot}. It stays readable for
     * {@code keep}, at most one hour.
     */
    public long snapshot(Duration keep) {
        return requests.jobs().await(requests.snapshot(keep));
    }

    /** Like {@link #snapshot}, but the result can be passed to {@link #releaseSnapshot}. */
    public PinnedSnapshot pinSnapshot(Duration keep) {
        return requests.jobs().await(requests.pinSnapshot(keep));
    }

    /**
     * Lets the cluster delete the old versions that a snapshot of this keyspace holds. Succeeds if the snapshot has
     * already expired or been released. Needs feature level 22.
     */
    public void releaseSnapshot(PinnedSnapshot snapshot) {
        requests.jobs().await(requests.releaseSnapshot(snapshot));
    }

    /** Starts a watch, which delivers all subsequent changes. */
    public Watcher watch(Watch watch) {
        return requests.jobs().await(Watching.start(requests, watch).map(Watcher::new));
    }

    /** Grants a lease that expires if it is not renewed within {@code ttl}, which is at least one second. */
    public Lease lease(Duration ttl) {
        return requests.jobs().await(Lease.grant(requests, ttl));
    }

    /** Acquires a lock, waiting indefinitely. */
    public Lock lock(LockRequest request) {
        return requests.jobs().await(Locking.lock(requests, request));
    }

    public Lock lock(String name) {
        return lock(LockRequest.named(name));
    }

    /** Acquires a lock, or returns empty if it is not granted within {@code wait}. */
    public Optional<Lock> tryLock(LockRequest request, Duration wait) {
        return requests.jobs().await(Locking.tryLock(requests, request, wait));
    }

    public Optional<Lock> tryLock(String name, Duration wait) {
        return tryLock(LockRequest.named(name), wait);
    }

    /** Returns the holders and waiters of a lock in queue order. */
    public List<Claim> claims(String name) {
        return requests.jobs().await(Locking.claims(requests, name));
    }

    /** Returns the leader election with this name. Sends no request. */
    public Election election(String name) {
        return new Election(this, LockRequest.named(name));
    }

    /** Joins a consumer group, and creates the group if it does not exist. */
    public GroupConsumer consumer(ConsumerRequest request) {
        return requests.jobs().await(Membership.join(requests, request).map(GroupConsumer::new));
    }

    /** Lists the consumer groups of the keyspace, sorted by name. */
    public List<ConsumerGroup> consumers() {
        return requests.jobs().await(GroupStore.list(requests));
    }

    /**
     * Moves a consumer group, including its running members, to the request's {@code after} position or to the current
     * time. Returns whether the group exists.
     */
    public boolean resetConsumer(ConsumerRequest request) {
        return requests.jobs().await(new GroupStore(requests, request)::reset);
    }

    /** Deletes a consumer group, which must have no members. Returns whether the group existed. */
    public boolean deleteConsumer(String name) {
        return requests.jobs().await(new GroupStore(requests, ConsumerRequest.named(name))::delete);
    }

    /** Counts the keys of a scan without transferring them. Read at a snapshot for a consistent count. */
    public long count(Scan scan) {
        return requests.jobs().await(RoutedScans.count(requests, scan));
    }

    /**
     * Returns a stream that fetches pages on demand and need not be closed. A key that exists throughout the scan is
     * returned exactly once, even if shards split or merge.
     */
    public Stream<Entry> scan(Scan scan) {
        requireNonNull(scan, "scan");
        Iterator<Entry> entries = new Iterator<>() {
            private @Nullable Page page;
            private Iterator<Entry> rest = Collections.emptyIterator();

            @Override
            public boolean hasNext() {
                while (!rest.hasNext() && (page == null || page.hasNext())) {
                    page = requests.jobs().await(page == null ? Page.first(requests, scan) : page.following());
                    rest = page.entries().iterator();
                }
                return rest.hasNext();
            }

            @Override
            public Entry next() {
                if (!hasNext()) {
                    throw new NoSuchElementException();
                }
                return rest.next();
            }
        };
        return StreamSupport.stream(Spliterators.spliteratorUnknownSize(entries, Spliterator.ORDERED), false);
    }

    /** Reads the first page of a list. The scan's limit is the size of the page: 1 to 10,000, and 100 by default. */
    public ScanPage scanPage(Scan scan) {
        return scanPage(scan, null);
    }

    /**
     * Reads the page after a cursor, or the first page if the cursor is null or empty. Only the limit may differ from
     * the scan that returned the cursor; otherwise the call fails with the reason {@code CURSOR_MISMATCH}.
     */
    public ScanPage scanPage(Scan scan, @Nullable String cursor) {
        return requests.jobs().await(RoutedScans.page(requests, scan, cursor));
    }

    /**
     * Runs a function as a serializable transaction. The function is retried on a conflict, so it should have no side
     * effects. The timeout covers all retries. If the function throws, nothing is written.
     */
    public <T extends @Nullable Object, X extends Exception> T transaction(Transaction.Body<T, X> body) throws X {
        return versionedTransaction(body).value();
    }

    /** Like {@link #transaction}, but also returns the version of the written keys. */
    public <T extends @Nullable Object, X extends Exception> Committed<T> versionedTransaction(
            Transaction.Body<T, X> body) throws X {
        return Transaction.run(requests, body);
    }
}
