package kv.bench;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Supplier;
import java.util.stream.IntStream;
import java.util.stream.LongStream;
import java.util.stream.Stream;

/** A closed-loop benchmark on one client, in which each caller is a chain of futures. Prints one line of JSON. */
public final class Bench {
    private static final int KEYS = 1000;
    private static final byte[] VALUE = "v".repeat(100).getBytes(UTF_8);

    /** The JIT needs this long on a small machine. */
    private static final Duration WARM_UP = Duration.ofSeconds(8);

    /** For the last calls, which jetcd gives no deadline. */
    private static final Duration ENDING = Duration.ofSeconds(30);

    private Bench() {}

    public static void main(String[] arguments) throws InterruptedException, ExecutionException, TimeoutException {
        if (arguments.length != 5 || !arguments[0].matches("kv|etcd") || !arguments[2].matches("put|get")) {
            System.err.println("say: kv|etcd ENDPOINTS put|get CALLERS SECONDS");
            System.exit(2);
        }
        int callers = Integer.parseInt(arguments[3]);
        Duration time = Duration.ofMillis((long) (Double.parseDouble(arguments[4]) * 1000));
        List<byte[]> keys = IntStream.range(0, KEYS)
                .mapToObj(number -> ("bench:" + number).getBytes(UTF_8))
                .toList();
        try (Store store =
                arguments[0].equals("kv") ? KvStore.connect(arguments[1]) : EtcdStore.connect(arguments[1])) {
            boolean reads = arguments[2].equals("get");
            if (reads) {
                for (byte[] key : keys) {
                    store.put(key, VALUE).get(ENDING.toSeconds(), TimeUnit.SECONDS);
                }
            }
            Supplier<CompletableFuture<?>> call = () -> {
                byte[] key = keys.get(ThreadLocalRandom.current().nextInt(KEYS));
                return reads ? store.get(key) : store.put(key, VALUE);
            };
            run(call, callers, WARM_UP);
            System.out.println(report(run(call, callers, time), time));
        }
    }

    private static List<Caller> run(Supplier<CompletableFuture<?>> call, int count, Duration time)
            throws InterruptedException, TimeoutException {
        long end = System.nanoTime() + time.toNanos();
        CountDownLatch running = new CountDownLatch(count);
        List<Caller> callers = Stream.generate(() -> new Caller(call, end, running))
                .limit(count)
                .toList();
        callers.forEach(Caller::next);
        if (!running.await(time.plus(ENDING).toMillis(), TimeUnit.MILLISECONDS)) {
            throw new TimeoutException(running.getCount() + " calls were never answered");
        }
        return callers;
    }

    private static String report(List<Caller> callers, Duration time) {
        long[] nanos = callers.stream()
                .flatMapToLong(caller -> caller.took.build())
                .sorted()
                .toArray();
        return String.format(
                Locale.ROOT,
                "{\"per_second\": %.1f, \"p50_ms\": %.3f, \"p99_ms\": %.3f, \"errors\": %d}",
                nanos.length * 1000.0 / time.toMillis(),
                millis(nanos, 0.5),
                millis(nanos, 0.99),
                callers.stream().mapToLong(caller -> caller.errors).sum());
    }

    private static double millis(long[] sorted, double quantile) {
        return sorted.length == 0 ? 0 : sorted[(int) (sorted.length * quantile)] / 1e6;
    }

    private static final class Caller {
        private final Supplier<CompletableFuture<?>> call;
        private final long end;
        private final CountDownLatch running;
        private final LongStream.Builder took = LongStream.builder();
        private long errors;

        Caller(Supplier<CompletableFuture<?>> call, long end, CountDownLatch running) {
            this.call = call;
            this.end = end;
            this.running = running;
        }

        /** A loop while answers are there at once, so that the stack does not grow. */
        void next() {
            for (long now = System.nanoTime(); now - end < 0; now = System.nanoTime()) {
                long began = now;
                CompletableFuture<Boolean> counted = call.get().handle((answer, error) -> count(began, error == null));
                if (!counted.isDone()) {
                    var _ = counted.thenRun(this::next);
                    return;
                }
            }
            running.countDown();
        }

        private boolean count(long began, boolean succeeded) {
            long now = System.nanoTime();
            if (!succeeded) {
                errors++;
            } else if (now - end < 0) {
                took.add(now - began);
            }
            return succeeded;
        }
    }
}
