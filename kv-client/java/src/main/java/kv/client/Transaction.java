package kv.client;

import static java.util.Objects.requireNonNull;

import java.util.List;
import java.util.Optional;
import org.jspecify.annotations.Nullable;

/**
 * One attempt of a serializable transaction. Its reads may be mutually inconsistent, in which case it does not commit
 * and the function is retried.
 */
public final class Transaction implements Puts<Transaction>, Adds<Transaction> {
    /** A transaction's function. It may run several times, so it should have no side effects. */
    @FunctionalInterface
    public interface Body<T extends @Nullable Object, X extends Exception> {
        T run(Transaction transaction) throws X;
    }

    final Run run;

    private Transaction(Run run) {
        this.run = run;
    }

    /** Reads a key. Sees the transaction's own writes, which have version 0. */
    public Optional<Entry> get(Bytes key) {
        return run.requests.jobs().await(run.get(key));
    }

    public Optional<Entry> get(String key) {
        return get(Bytes.of(key));
    }

    /**
     * Reads up to 4,000 keys in order. A concurrent insert into the range is a conflict (no phantoms). In a hash
     * keyspace, the range must be within one hash tag, and the scan cannot be reversed.
     */
    public List<Entry> scan(Scan scan) {
        return run.requests.jobs().await(run.scan(scan));
    }

    @Override
    public Transaction put(Bytes key, Bytes value, Expiry expiry) {
        run.write(key, Optional.of(requireNonNull(value, "value")), expiry);
        return this;
    }

    /**
     * Writes a key and keeps its expiry time or lease, whereas {@code put} replaces them. Reads the key unless the
     * transaction already has.
     */
    public Transaction putKeepingTtl(Bytes key, Bytes value) {
        run.requests.jobs().await(run.putKeepingTtl(key, value));
        return this;
    }

    public Transaction putKeepingTtl(String key, Bytes value) {
        return putKeepingTtl(Bytes.of(key), value);
    }

    public Transaction putKeepingTtl(String key, String value) {
        return putKeepingTtl(key, Bytes.of(value));
    }

    @Override
    public Transaction add(Bytes key, long delta, long min, long max, Expiry expiry) {
        run.add(key, delta, min, max, expiry);
        return this;
    }

    /**
     * Makes the commit depend on a condition, such as {@link Lock#guard}. If it does not hold, the transaction fails
     * with the reason {@code REFUSED} and is not retried.
     */
    public Transaction require(Condition condition) {
        run.require(condition);
        return this;
    }

    public Transaction delete(Bytes key) {
        run.write(key, Optional.empty(), Expiry.NEVER);
        return this;
    }

    public Transaction delete(String key) {
        return delete(Bytes.of(key));
    }

    /** The function runs on the caller's thread. */
    static <T extends @Nullable Object, X extends Exception> Committed<T> run(Requests requests, Body<T, X> body)
            throws X {
        Jobs jobs = requests.jobs();
        Run run = Run.first(requests);
        try {
            while (true) {
                T value;
                try {
                    value = body.run(new Transaction(run));
                } catch (Exception | AssertionError error) {
                    Run failed = run;
                    if (jobs.await(job -> failed.tells(job, error))) {
                        throw error;
                    }
                    run = jobs.await(run::again);
                    continue;
                }
                Optional<Long> version = jobs.await(run::commit);
                if (version.isPresent()) {
                    return new Committed<>(value, version.get());
                }
                run = jobs.await(run::again);
            }
        } finally {
            run.end();
        }
    }
}
