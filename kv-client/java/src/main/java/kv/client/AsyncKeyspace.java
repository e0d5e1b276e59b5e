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
 * The calls of a {@link Keyspace} as futures, which fail with a {@link KvException}. They are completed on the client's
 * executor, so what depends on them never holds up a request. Cancelling one, or completing it as {@code orTimeout} does, ends its call; a
 * write that was sent may be applied all the same.
 */
public sealed class AsyncKeyspace implements Puts<CompletableFuture<Long>> permits AsyncKvClient {
    final Requests requests;

    AsyncKeyspace(Requests requests) {
        this.requests = requests;
    }

    /** Another keyspace of the same client. It need not exist yet; calls fail until it does. */
    public AsyncKeyspace keyspace(String name) {
        return new AsyncKeyspace(requests.in(name));
    }

    /** The same keyspace, where each call, page of a scan, or whole transaction gets this time. */
    public AsyncKeyspace withTimeout(Duration timeout) {
        return new AsyncKeyspace(requests.withTimeout(timeout));
    }

    /** The same keyspace, where reads outside of transactions and locks promise this. */
    public AsyncKeyspace withReads(ReadMode mode) {
        return new AsyncKeyspace(requests.withReads(mode));
    }

    /** The same with calls that block. */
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

    /** Reads keys of any shards, with an answer for each in their order. Only those of one shard are read at one moment. */
    public CompletableFuture<List<Optional<Entry>>> getMany(List<Bytes> keys) {
        return requests.jobs().start(GetMany.of(requests, keys));
    }

    public CompletableFuture<List<Optional<Entry>>> getMany(String... keys) {
        return getMany(Arrays.stream(keys).map(Bytes::of).toList());
    }

    /** Writes a key, and gives its version. */
    @Override
    public CompletableFuture<Long> put(Bytes key, Bytes value, Expiry expiry) {
        return requests.jobs().start(requests.put(key, value, expiry));
    }

    /** Deletes a key; that there is none is no failure. */
    public CompletableFuture<Deleted> delete(Bytes key) {
        return requests.jobs().start(requests.delete(key));
    }

    public CompletableFuture<Deleted> delete(String key) {
        return delete(Bytes.of(key));
    }

    /** Writes the key of the condition, if that holds. */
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

    /** Deletes the key of the condition, if that holds. */
    public CompletableFuture<WriteResult> compareAndDelete(Condition condition) {
        return requests.jobs().start(requests.compareAndSet(condition, Optional.empty(), Expiry.NEVER));
    }

    /** Applies all writes of the batch at one moment if all its conditions hold, and otherwise none. */
    public CompletableFuture<WriteResult> write(Batch batch) {
        return requests.jobs().start(requests.write(batch));
    }

    /** Changes when a key ceases to exist, and tells whether there is one. It gets a new version. */
    public CompletableFuture<Boolean> expire(Bytes key, Expiry expiry) {
        return requests.jobs().start(requests.expire(key, expiry));
    }

    public CompletableFuture<Boolean> expire(String key, Expiry expiry) {
        return expire(Bytes.of(key), expiry);
    }

    /** Reads for how long a key still exists. */
    public CompletableFuture<TimeToLive> timeToLive(Bytes key) {
        return requests.jobs().start(requests.timeToLive(key));
    }

    public CompletableFuture<TimeToLive> timeToLive(String key) {
        return timeToLive(Bytes.of(key));
    }

    /** Gives a moment at which {@link ReadMode#snapshot} reads the whole keyspace for so long, an hour at most. */
    public CompletableFuture<Long> snapshot(Duration keep) {
        return requests.jobs().start(requests.snapshot(keep));
    }

    /** Starts a watch, which tells all that is written from then on. */
    public CompletableFuture<AsyncWatcher> watch(Watch watch) {
        return requests.jobs().start(Watching.start(requests, watch).map(AsyncWatcher::new), AsyncWatcher::close);
    }

    /** Begins a lease that outlasts this process by so long, a second at least. */
    public CompletableFuture<Lease> lease(Duration ttl) {
        return requests.jobs().start(Lease.grant(requests, ttl), lease -> lease.kept.abandon());
    }

    /** Claims a lock and waits for its turn, for as long as that takes. */
    public CompletableFuture<Lock> lock(LockRequest request) {
        return requests.jobs().start(Locking.lock(requests, request), lock -> lock.kept.abandon());
    }

    public CompletableFuture<Lock> lock(String name) {
        return lock(LockRequest.named(name));
    }

    /** The same, but empty if others held the lock for all of the wait. */
    public CompletableFuture<Optional<Lock>> tryLock(LockRequest request, Duration wait) {
        return requests.jobs()
                .start(Locking.tryLock(requests, request, wait), held -> held.ifPresent(lock -> lock.kept.abandon()));
    }

    public CompletableFuture<Optional<Lock>> tryLock(String name, Duration wait) {
        return tryLock(LockRequest.named(name), wait);
    }

    /** Who holds a lock and who waits for it, the first first. */
    public CompletableFuture<List<Claim>> claims(String name) {
        return requests.jobs().start(Locking.claims(requests, name));
    }

    /** Reads the first page of a scan, which leads to the others. */
    public CompletableFuture<Page> scan(Scan scan) {
        return requests.jobs().start(Page.first(requests, scan));
    }

    /** See {@link Keyspace#transaction}. The function runs on the client's executor, and is given up when the time is over. */
    public <T extends @Nullable Object> CompletableFuture<T> transaction(
            Function<AsyncTransaction, ? extends CompletionStage<T>> body) {
        return requests.jobs().start(AsyncTransaction.run(requests, body).map(Committed::value));
    }

    /** The same, and tells the version of what it wrote. */
    public <T extends @Nullable Object> CompletableFuture<Committed<T>> versionedTransaction(
            Function<AsyncTransaction, ? extends CompletionStage<T>> body) {
        return requests.jobs().start(AsyncTransaction.run(requests, body));
    }
}
