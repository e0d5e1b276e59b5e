package kv.client;

import static java.util.Objects.requireNonNull;

import java.util.List;
import java.util.Optional;
import org.jspecify.annotations.Nullable;

/**
 * Reads and writes that take effect together. It may find keys as they were at different moments; then it does not commit,
 * and its function runs again.
 */
public final class Transaction implements Puts<Transaction> {
    /** It may run several times, so it does nothing but read, write and compute. */
    @FunctionalInterface
    public interface Body<T extends @Nullable Object, X extends Exception> {
        T run(Transaction transaction) throws X;
    }

    private final Run run;

    private Transaction(Run run) {
        this.run = run;
    }

    /** A key as it will be after what the transaction wrote before; what it wrote itself has version 0. */
    public Optional<Entry> get(Bytes key) {
        return run.requests.jobs().await(run.get(key));
    }

    public Optional<Entry> get(String key) {
        return get(Bytes.of(key));
    }

    /**
     * At most 4,000 keys in order, in a hash keyspace of one hash tag. The transaction goes by what is in the range and by
     * what is not.
     */
    public List<Entry> scan(Scan scan) {
        return run.requests.jobs().await(run.scan(scan));
    }

    @Override
    public Transaction put(Bytes key, Bytes value, Expiry expiry) {
        run.write(key, Optional.of(requireNonNull(value, "value")), expiry);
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
