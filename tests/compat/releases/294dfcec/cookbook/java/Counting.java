package kv.cookbook;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.stream.Stream;
import kv.client.Batch;
import kv.client.Entry;
import kv.client.KvClient;
import kv.client.Lock;

/** Three workers increment a counter under a lock. */
final class Counting {
    private static final String COUNT = "report:count";

    private Counting() {}

    static void run(KvClient kv) {
        kv.delete(COUNT);
        try (ExecutorService threads = Executors.newVirtualThreadPerTaskExecutor()) {
            var workers = Stream.generate(() -> CompletableFuture.runAsync(() -> addOne(kv), threads))
                    .limit(3)
                    .toList();
            workers.forEach(CompletableFuture::join);
            System.out.println(workers.size() + " workers counted to " + count(kv));
        }
        kv.delete(COUNT);
    }

    private static void addOne(KvClient kv) {
        boolean isAdded = false;
        while (!isAdded) {
            try (Lock lock = kv.lock("report")) {
                // If the worker lost the lock during a pause, the guard rejects the write and the worker retries.
                Batch next = new Batch().require(lock.guard()).put(COUNT, String.valueOf(count(kv) + 1));
                isAdded = kv.write(next).applied();
            }
        }
    }

    private static int count(KvClient kv) {
        return Integer.parseInt(kv.get(COUNT).map(Entry::text).orElse("0"));
    }
}
