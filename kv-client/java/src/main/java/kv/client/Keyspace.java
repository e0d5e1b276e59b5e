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
 * The calls on one keyspace, with a timeout and a read mode. It never changes, is cheap to make and safe to share. Calls block,
 * fail with a {@link KvException}, and end when their thread is interrupted.
 */
public sealed class Keyspace implements Puts<Long> permits KvClient {
    final Requests requests;

    Keyspace(Requests requests) {
        this.requests = requests;
    }

    /** Another keyspace of the same client. It need not exist yet; calls fail until it does. */
    public Keyspace keyspace(String name) {
        return new Keyspace(requests.in(name));
    }

    /** The same keyspace, where each call, page of a scan, or whole transaction gets this time. */
    public Keyspace withTimeout(Duration timeout) {
        return new Keyspace(requests.withTimeout(timeout));
    }

    /** The same keyspace, where reads outside of transactions and locks promise this. */
    public Keyspace withReads(ReadMode mode) {
        return new Keyspace(requests.withReads(mode));
    }

    /** The same with futures. */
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

    /** Reads keys of any shards, with an answer for each in their order. Only those of one shard are read at one moment. */
    public List<Optional<Entry>> getMany(List<Bytes> keys) {
        return requests.jobs().await(GetMany.of(requests, keys));
    }

    public List<Optional<Entry>> getMany(String... keys) {
        return getMany(Arrays.stream(keys).map(Bytes::of).toList());
    }

    /** Writes a key, and gives its version. */
    @Override
    public Long put(Bytes key, Bytes value, Expiry expiry) {
        return requests.jobs().await(requests.put(key, value, expiry));
    }

    /** Deletes a key; that there is none is no failure. */
    public Deleted delete(Bytes key) {
        return requests.jobs().await(requests.delete(key));
    }

    public Deleted delete(String key) {
        return delete(Bytes.of(key));
    }

    /** Writes the key of the condition, if that holds. */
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

    /** Deletes the key of the condition, if that holds. */
    public WriteResult compareAndDelete(Condition condition) {
        return requests.jobs().await(requests.compareAndSet(condition, Optional.empty(), Expiry.NEVER));
    }

    /** Applies all writes of the batch at one moment if all its conditions hold, and otherwise none. */
    public WriteResult write(Batch batch) {
        return requests.jobs().await(requests.write(batch));
    }

    /** Changes when a key ceases to exist, and tells whether there is one. It gets a new version. */
    public boolean expire(Bytes key, Expiry expiry) {
        return requests.jobs().await(requests.expire(key, expiry));
    }

    public boolean expire(String key, Expiry expiry) {
        return expire(Bytes.of(key), expiry);
    }

    /** Reads for how long a key still exists. */
    public TimeToLive timeToLive(Bytes key) {
        return requests.jobs().await(requests.timeToLive(key));
    }

    public TimeToLive timeToLive(String key) {
        return timeToLive(Bytes.of(key));
    }

    /** Gives a moment at which {@link ReadMode#snapshot} reads the whole keyspace for so long, an hour at most. */
    public long snapshot(Duration keep) {
        return requests.jobs().await(requests.snapshot(keep));
    }

    /** Starts a watch, which tells all that is written from then on. */
    public Watcher watch(Watch watch) {
        return requests.jobs().await(Watching.start(requests, watch).map(Watcher::new));
    }

    /** Begins a lease that outlasts this process by so long, a second at least. */
    public Lease lease(Duration ttl) {
        return requests.jobs().await(Lease.grant(requests, ttl));
    }

    /** Claims a lock and waits for its turn, for as long as that takes. */
    public Lock lock(LockRequest request) {
        return requests.jobs().await(Locking.lock(requests, request));
    }

    public Lock lock(String name) {
        return lock(LockRequest.named(name));
    }

    /** The same, but empty if others held the lock for all of the wait. */
    public Optional<Lock> tryLock(LockRequest request, Duration wait) {
        return requests.jobs().await(Locking.tryLock(requests, request, wait));
    }

    public Optional<Lock> tryLock(String name, Duration wait) {
        return tryLock(LockRequest.named(name), wait);
    }

    /** Who holds a lock and who waits for it, the first first. */
    public List<Claim> claims(String name) {
        return requests.jobs().await(Locking.claims(requests, name));
    }

    /**
     * Reads pages as the stream is consumed; it need not be closed. A key that exists all the while comes once, also if shards
     * are split or merged.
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

    /**
     * Runs a function whose reads and writes take effect together, again and again until what it read still holds or the time is
     * up. What it throws ends the transaction, and nothing is written.
     */
    public <T extends @Nullable Object, X extends Exception> T transaction(Transaction.Body<T, X> body) throws X {
        return versionedTransaction(body).value();
    }

    /** The same, and tells the version of what it wrote. */
    public <T extends @Nullable Object, X extends Exception> Committed<T> versionedTransaction(
            Transaction.Body<T, X> body) throws X {
        return Transaction.run(requests, body);
    }
}
