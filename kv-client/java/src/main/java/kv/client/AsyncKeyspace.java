package kv.client;

import static java.util.Objects.requireNonNull;

import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.function.Function;
import org.jspecify.annotations.Nullable;

/**
 * The asynchronous form of {@link Keyspace}. Futures fail with a {@link KvException}. They complete on the client's
 * executor, so callbacks never delay requests. Cancelling a future, or completing it as {@code orTimeout} does, ends
 * its call, but a write that was already sent may still be applied.
 */
public sealed class AsyncKeyspace implements Puts<CompletableFuture<Long>> permits AsyncKvClient {
    final Requests requests;

    AsyncKeyspace(Requests requests) {
        this.requests = requests;
    }

    /** Returns another keyspace of the same client. It need not exist yet, but calls fail until it does. */
    public AsyncKeyspace keyspace(String name) {
        return new AsyncKeyspace(requests.in(name));
    }

    /** Creates a hash keyspace with default settings. */
    public CompletableFuture<AsyncKeyspace> createKeyspace(String name) {
        return createKeyspace(name, KeyspaceOptions.hash());
    }

    /**
     * Creates a keyspace, and returns it once it is ready. Fails with {@link KvException.AlreadyExists} if the name is
     * taken.
     */
    public CompletableFuture<AsyncKeyspace> createKeyspace(String name, KeyspaceOptions options) {
        return requests.jobs().start(Keyspaces.create(requests, name, options).map(AsyncKeyspace::new));
    }

    /** Lists the keyspaces of the cluster by name. */
    public CompletableFuture<List<KeyspaceInfo>> keyspaces() {
        return requests.jobs().start(Keyspaces.list(requests));
    }

    /** Deletes the named keyspace with all its data, irreversibly. Returns whether it existed. */
    public CompletableFuture<Boolean> deleteKeyspace(String name) {
        return requests.jobs().start(Keyspaces.delete(requests, name));
    }

    /** Returns a view with this timeout for each call, scan page or whole transaction. */
    public AsyncKeyspace withTimeout(Duration timeout) {
        return new AsyncKeyspace(requests.withTimeout(timeout));
    }

    /** Returns a view with this consistency level for reads outside transactions and locks. */
    public AsyncKeyspace withReads(ReadMode mode) {
        return new AsyncKeyspace(requests.withReads(mode));
    }

    /** Returns a blocking view of this keyspace. */
    public Keyspace blocking() {
        return new Keyspace(requests);
    }

    /** Reads a key. */
    public CompletableFuture<Optional<Entry>> get(Bytes key) {
        return requests.jobs().start(requests.get(key));
    }

    public CompletableFuture<Optional<Entry>> get(String key) {
        return get(Bytes.of(key));
    }

    /** Reads keys from any shards, and returns the results in request order. Not atomic across shards. */
    public CompletableFuture<List<Optional<Entry>>> getMany(List<Bytes> keys) {
        return requests.jobs().start(GetMany.of(requests, keys));
    }

    public CompletableFuture<List<Optional<Entry>>> getMany(String... keys) {
        return getMany(Arrays.stream(keys).map(Bytes::of).toList());
    }

    /** Writes a key and returns its new version. */
    @Override
    public CompletableFuture<Long> put(Bytes key, Bytes value, Expiry expiry) {
        return requests.jobs().start(requests.put(key, value, expiry));
    }

    /** Deletes a key. A missing key is not an error. */
    public CompletableFuture<Deleted> delete(Bytes key) {
        return requests.jobs().start(requests.delete(key));
    }

    public CompletableFuture<Deleted> delete(String key) {
        return delete(Bytes.of(key));
    }

    /**
     * Deletes a range of keys, except leases, locks and consumer groups. The timeout applies to each step. If a step
     * fails after others have deleted keys, {@link KvException#deleted} counts those keys and the outcome is unknown.
     */
    public CompletableFuture<RangeDeleted> deleteRange(DeleteRange range) {
        return requests.jobs().start(new RangeDeletion(requests, range));
    }

    public CompletableFuture<RangeDeleted> deleteRange(String start, String end) {
        return deleteRange(DeleteRange.range(start, end));
    }

    /** Deletes the keys with a prefix, which must not be empty. See {@link #deleteRange(DeleteRange)}. */
    public CompletableFuture<RangeDeleted> deletePrefix(Bytes prefix) {
        return deleteRange(DeleteRange.prefix(prefix));
    }

    public CompletableFuture<RangeDeleted> deletePrefix(String prefix) {
        return deletePrefix(Bytes.of(prefix));
    }

    /**
     * Adds to a counter exactly once, without conflicting with concurrent increments. A counter is a decimal 64-bit
     * integer, and a missing key counts as 0. Any other value or an overflow fails with the reason {@code REFUSED}. The
     * expiry applies only if the call creates the key.
     */
    public CompletableFuture<Incremented> increment(Bytes key, long delta, Expiry expiry) {
        return requests.jobs().start(requests.increment(key, delta, expiry));
    }

    public CompletableFuture<Incremented> increment(String key, long delta, Expiry expiry) {
        return increment(Bytes.of(key), delta, expiry);
    }

    public CompletableFuture<Incremented> increment(Bytes key, long delta) {
        return increment(key, delta, Expiry.NEVER);
    }

    public CompletableFuture<Incremented> increment(String key, long delta) {
        return increment(key, delta, Expiry.NEVER);
    }

    /** Writes the condition's key if the condition holds. */
    public CompletableFuture<WriteResult> compareAndSet(Condition condition, Bytes value, Expiry expiry) {
        return requests.jobs()
                .start(requests.compareAndSet(condition, Optional.of(requireNonNull(value, "value")), expiry));
    }

    public CompletableFuture<WriteResult> compareAndSet(Condition condition, String value, Expiry expiry) {
        return compareAndSet(condition, Bytes.of(value), expiry);
    }

    public CompletableFuture<WriteResult> compareAndSet(Condition condition, Bytes value) {
        return compareAndSet(condition, value, Expiry.NEVER);
    }

    public CompletableFuture<WriteResult> compareAndSet(Condition condition, String value) {
        return compareAndSet(condition, value, Expiry.NEVER);
    }

    /** Deletes the condition's key if the condition holds. */
    public CompletableFuture<WriteResult> compareAndDelete(Condition condition) {
        return requests.jobs().start(requests.compareAndSet(condition, Optional.empty(), Expiry.NEVER));
    }

    /** Applies the batch atomically if all its conditions hold, and otherwise writes nothing. */
    public CompletableFuture<WriteResult> write(Batch batch) {
        return requests.jobs().start(requests.write(batch));
    }

    /** An alias of {@link #write}, under the name that all clients share. */
    public CompletableFuture<WriteResult> batch(Batch batch) {
        return write(batch);
    }

    /** Like {@link #batch}, and also returns the sum of each add. */
    public CompletableFuture<Added> batchWithValues(Batch batch) {
        return requests.jobs().start(requests.writeWithValues(batch));
    }

    /** Sets or removes a key's expiry, which creates a new version. Returns whether the key exists. */
    public CompletableFuture<Boolean> expire(Bytes key, Expiry expiry) {
        return requests.jobs().start(requests.expire(key, expiry));
    }

    public CompletableFuture<Boolean> expire(String key, Expiry expiry) {
        return expire(Bytes.of(key), expiry);
    }

    /** Returns a key's remaining TTL. */
    public CompletableFuture<TimeToLive> timeToLive(Bytes key) {
        return requests.jobs().start(requests.timeToLive(key));
    }

    public CompletableFuture<TimeToLive> timeToLive(String key) {
        return timeToLive(Bytes.of(key));
    }

    /**
     * Takes a snapshot of the keyspace, and returns its timestamp for {@link ReadMode#snapshot}. It stays readable for
     * {@code keep}, at most one hour.
     */
    public CompletableFuture<Long> snapshot(Duration keep) {
        return requests.jobs().start(requests.snapshot(keep));
    }

    /** Like {@link #snapshot}, but the result can be passed to {@link #releaseSnapshot}. */
    public CompletableFuture<PinnedSnapshot> pinSnapshot(Duration keep) {
        return requests.jobs().start(requests.pinSnapshot(keep));
    }

    /**
     * Lets the cluster delete the old versions that a snapshot of this keyspace holds. Succeeds if the snapshot has
     * already expired or been released. Needs feature level 22.
     */
    public CompletableFuture<Void> releaseSnapshot(PinnedSnapshot snapshot) {
        return requests.jobs().start(requests.releaseSnapshot(snapshot)).thenRun(() -> {});
    }

    /** Starts a watch, which delivers all subsequent changes. */
    public CompletableFuture<AsyncWatcher> watch(Watch watch) {
        return requests.jobs().start(Watching.start(requests, watch).map(AsyncWatcher::new), AsyncWatcher::close);
    }

    /** Grants a lease that expires if it is not renewed within {@code ttl}, which is at least one second. */
    public CompletableFuture<Lease> lease(Duration ttl) {
        return requests.jobs().start(Lease.grant(requests, ttl), lease -> lease.kept.abandon());
    }

    /** Acquires a lock, waiting indefinitely. */
    public CompletableFuture<Lock> lock(LockRequest request) {
        return requests.jobs().start(Locking.lock(requests, request), lock -> lock.kept.abandon());
    }

    public CompletableFuture<Lock> lock(String name) {
        return lock(LockRequest.named(name));
    }

    /** Acquires a lock, or returns empty if it is not granted within {@code wait}. */
    public CompletableFuture<Optional<Lock>> tryLock(LockRequest request, Duration wait) {
        return requests.jobs()
                .start(Locking.tryLock(requests, request, wait), held -> held.ifPresent(lock -> lock.kept.abandon()));
    }

    public CompletableFuture<Optional<Lock>> tryLock(String name, Duration wait) {
        return tryLock(LockRequest.named(name), wait);
    }

    /** Returns the holders and waiters of a lock in queue order. */
    public CompletableFuture<List<Claim>> claims(String name) {
        return requests.jobs().start(Locking.claims(requests, name));
    }

    /** Returns the leader election with this name. Sends no request. */
    public Election election(String name) {
        return new Election(blocking(), LockRequest.named(name));
    }

    /** Joins a consumer group, and creates the group if it does not exist. */
    public CompletableFuture<GroupConsumer> consumer(ConsumerRequest request) {
        return requests.jobs()
                .start(Membership.join(requests, request).map(GroupConsumer::new), GroupConsumer::abandon);
    }

    /** Lists the consumer groups of the keyspace, sorted by name. */
    public CompletableFuture<List<ConsumerGroup>> consumers() {
        return requests.jobs().start(GroupStore.list(requests));
    }

    /**
     * Moves a consumer group, including its running members, to the request's {@code after} position or to the current
     * time. Returns whether the group exists.
     */
    public CompletableFuture<Boolean> resetConsumer(ConsumerRequest request) {
        return requests.jobs().start(new GroupStore(requests, request)::reset);
    }

    /** Deletes a consumer group, which must have no members. Returns whether the group existed. */
    public CompletableFuture<Boolean> deleteConsumer(String name) {
        return requests.jobs().start(new GroupStore(requests, ConsumerRequest.named(name))::delete);
    }

    /** Counts the keys of a scan without transferring them. Read at a snapshot for a consistent count. */
    public CompletableFuture<Long> count(Scan scan) {
        return requests.jobs().start(RoutedScans.count(requests, scan));
    }

    /** Reads the first page of a scan. {@link Page#next} reads the following pages. */
    public CompletableFuture<Page> scan(Scan scan) {
        return requests.jobs().start(Page.first(requests, scan));
    }

    /** See {@link Keyspace#scanPage(Scan)}. */
    public CompletableFuture<ScanPage> scanPage(Scan scan) {
        return scanPage(scan, null);
    }

    /** See {@link Keyspace#scanPage(Scan, String)}. */
    public CompletableFuture<ScanPage> scanPage(Scan scan, @Nullable String cursor) {
        return requests.jobs().start(RoutedScans.page(requests, scan, cursor));
    }

    /** See {@link Keyspace#transaction}. The function runs on the client's executor and is abandoned on timeout. */
    public <T extends @Nullable Object> CompletableFuture<T> transaction(
            Function<AsyncTransaction, ? extends CompletionStage<T>> body) {
        return requests.jobs().start(AsyncTransaction.run(requests, body).map(Committed::value));
    }

    /** Like {@link #transaction}, but also returns the version of the written keys. */
    public <T extends @Nullable Object> CompletableFuture<Committed<T>> versionedTransaction(
            Function<AsyncTransaction, ? extends CompletionStage<T>> body) {
        return requests.jobs().start(AsyncTransaction.run(requests, body));
    }
}
