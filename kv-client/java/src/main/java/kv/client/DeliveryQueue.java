package kv.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * The deliveries and errors that a member of a consumer group offers to the application, in FIFO order. Each reader
 * makes one offer at a time, which bounds the queue. Confined to the client's event loop.
 */
final class DeliveryQueue {
    private record Offer(CompletableFuture<Delivery> item, CompletableFuture<Boolean> taken) {}

    private final Deque<Offer> offers = new ArrayDeque<>();
    private final List<CompletableFuture<Boolean>> takers = new ArrayList<>();
    private boolean isClosed;

    /** Waits until the application takes a delivery or error. Stopping the job withdraws the offer. */
    CompletableFuture<Boolean> offer(Job job, CompletableFuture<Delivery> item) {
        Offer offer = new Offer(item, job.own(new CompletableFuture<>()));
        offers.add(offer);
        Futures.whenEnded(offer.taken, () -> offers.remove(offer));
        wakeTakers();
        return offer.taken;
    }

    /** Waits for an offer. Returns empty once the queue is closed. */
    CompletableFuture<Optional<Delivery>> take(Job job) {
        return job.repeat(() -> {
            if (isClosed) {
                return completedFuture(Optional.of(Optional.empty()));
            }
            Offer offer = offers.poll();
            if (offer != null) {
                offer.taken.complete(true);
                return offer.item.thenApply(delivery -> Optional.of(Optional.of(delivery)));
            }
            CompletableFuture<Boolean> woken = job.own(new CompletableFuture<>());
            takers.removeIf(CompletableFuture::isDone);
            takers.add(woken);
            return woken.thenApply(any -> Optional.empty());
        });
    }

    void close() {
        isClosed = true;
        wakeTakers();
    }

    private void wakeTakers() {
        List.copyOf(takers).forEach(taker -> taker.complete(true));
    }
}
