package kv.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicLong;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/**
 * The scans in which a node goes from shard to shard, so that its cursor is their whole state. {@link Page} has those
 * that the client routes.
 */
final class RoutedScans {
    private RoutedScans() {}

    /** Adds up the counts of a scan's pages, up to its limit. */
    static Job.Work<Long> count(Requests requests, Scan asked) {
        if (asked.keys().isEmpty()) {
            return job -> completedFuture(0L);
        }
        Scan scan = asked.counting();
        var request = scan.wire.toBuilder().setRead(requests.read().wire);
        AtomicLong count = new AtomicLong();
        return job -> job.repeat(() -> read(requests, scan, request).run(job).thenApply(page -> {
            // An older node returns the entries instead of their count.
            long found = page.getCount() + scan.rowsOf(page).count();
            long total = Math.min(count.addAndGet(found), scan.limit);
            request.setCursor(page.getCursor());
            return page.getCursor().isEmpty() || total == scan.limit ? Optional.of(total) : Optional.empty();
        }));
    }

    /** Asks only for the missing entries, because a response that was cut would not match its cursor. */
    static Job.Work<ScanPage> page(Requests requests, Scan scan, @Nullable String cursor) {
        int limit = scan.pageLimit();
        var request = scan.wire.toBuilder()
                .setRead(requests.read().wire)
                .setCursor(Cursors.decode(cursor == null ? "" : cursor));
        if (scan.keys().isEmpty()) {
            return job -> completedFuture(new ScanPage(List.of(), Optional.empty()));
        }
        Requests timed = requests.until(requests.deadline());
        List<Entry> entries = new ArrayList<>();
        return job -> job.repeat(() -> {
            request.setPageSize(limit - entries.size());
            return read(timed, scan, request).run(job).thenApply(response -> {
                scan.rowsOf(response).map(Entry::of).forEach(entries::add);
                request.setCursor(response.getCursor());
                Optional<String> next = Optional.of(response.getCursor())
                        .filter(rest -> !rest.isEmpty())
                        .map(Cursors::encode);
                boolean isComplete = next.isEmpty() || entries.size() >= limit;
                return isComplete ? Optional.of(new ScanPage(entries, next)) : Optional.empty();
            });
        });
    }

    /** Sends one request. */
    static Job.Work<Kv.ScanResponse> read(Requests requests, Scan scan, Kv.ScanRequest.Builder request) {
        return requests.execute(
                        Operation.Target.ALL_SHARDS,
                        List.of(scan.keys().start()),
                        requests.read().kind(),
                        header -> Requests.call().setScan(request.setHeader(header)))
                .map(answer -> answer.reply().getScan());
    }
}
