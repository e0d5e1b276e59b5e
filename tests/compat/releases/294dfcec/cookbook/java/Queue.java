package kv.cookbook;

import java.time.Duration;
import java.util.Locale;
import java.util.Optional;
import kv.client.Batch;
import kv.client.Condition;
import kv.client.Entry;
import kv.client.Expiry;
import kv.client.KvClient;
import kv.client.Lease;
import kv.client.Scan;
import kv.client.Watch;
import kv.client.Watcher;
import kv.client.WriteResult;

/** A FIFO work queue. A job becomes available again if its worker dies. */
final class Queue {
    private static final String TAIL = "{jobs}:tail";
    private static final String JOB = "{jobs}:job:";
    private static final String CLAIM = "{jobs}:claim:";

    private record Taken(Entry job, String claim, long version) {}

    private Queue() {}

    static void run(KvClient kv) {
        push(kv, "resize");
        push(kv, "mail");

        Taken first;
        try (Lease lease = kv.lease(Duration.ofSeconds(10))) {
            first = take(kv, lease).orElseThrow();
            System.out.println("first worker took " + first.job.text() + ", and died");
        }
        // The dead worker's claim is deleted soon after its lease ends.
        try (Watcher claim = kv.watch(Watch.key(first.claim))) {
            while (kv.get(first.claim).isPresent()) {
                claim.next();
            }
        }

        try (Lease lease = kv.lease(Duration.ofSeconds(10))) {
            for (var taken = take(kv, lease); taken.isPresent(); taken = take(kv, lease)) {
                if (finish(kv, taken.get())) {
                    System.out.println("second worker did " + taken.get().job.text());
                }
            }
        }
        System.out.println("the queue is empty");
        kv.delete(TAIL);
    }

    private static void push(KvClient kv, String job) {
        kv.transaction(tx -> {
            long number = Long.parseLong(tx.get(TAIL).map(Entry::text).orElse("0")) + 1;
            return tx.put(TAIL, String.valueOf(number)).put(JOB + String.format(Locale.ROOT, "%020d", number), job);
        });
    }

    /** Claims the first unclaimed job. */
    private static Optional<Taken> take(KvClient kv, Lease lease) {
        return kv.scan(Scan.prefix(JOB))
                .flatMap(job -> claim(kv, lease, job).stream())
                .findFirst();
    }

    private static Optional<Taken> claim(KvClient kv, Lease lease, Entry job) {
        String claim = CLAIM + job.key().text().substring(JOB.length());
        WriteResult claimed = kv.write(new Batch()
                .require(Condition.exists(job.key()))
                .require(Condition.absent(claim))
                .put(claim, "", Expiry.with(lease)));
        return claimed.applied() ? Optional.of(new Taken(job, claim, claimed.version())) : Optional.empty();
    }

    /** Returns false if the claim was lost, which leaves the job to another worker. */
    private static boolean finish(KvClient kv, Taken taken) {
        return kv.write(new Batch()
                        .require(Condition.version(taken.claim, taken.version))
                        .delete(taken.job.key())
                        .delete(taken.claim))
                .applied();
    }
}
