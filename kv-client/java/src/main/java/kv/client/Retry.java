package kv.client;

import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.ThreadLocalRandom;

/**
 * The retry policy: decides whether, where and when to retry a failed attempt. Does no I/O.
 *
 * <p>Every request is safe to retry, because sessions deduplicate writes. Backoff has random jitter, so that clients
 * that failed together do not retry together.
 */
final class Retry {
    private static final long WINDOW_MIN_MS = 10;

    /** A new leader is found this long after its election at worst. */
    private static final long WINDOW_MAX_MS = 200;

    /** Once the budget is spent requests go on, but slowly. */
    private static final long WINDOW_SPENT_MS = 1000;

    /** A request is sent from node to node this often without a wait; more is a circle. */
    private static final int REDIRECTS_FREE = 2;

    /** A node whose disk fails says so and ends, and another takes over. What goes on failing is told. */
    private static final int INTERNAL_TRIES = 4;

    /** Every so many failures all routes are fetched again. */
    private static final int REFRESH_EVERY = 4;

    enum Step {
        FAIL,
        /** The time left is too short for another attempt. */
        TOO_LATE,
        FOLLOW,
        SAME,
        ELSEWHERE,
        REFRESH
    }

    /** The next attempt comes after {@code least} and a random part of {@code window}. */
    record Decision(Step step, Duration least, Duration window) {
        long drawPause() {
            return least.toNanos()
                    + (long) (window.toNanos() * ThreadLocalRandom.current().nextDouble());
        }
    }

    private Retry() {}

    /** {@code attempt} counts from 1, and {@code budget} is whether the client may still spend a retry. */
    static Decision decide(Miss miss, int attempt, Duration remaining, boolean budget) {
        Decision decision = miss instanceof Refusal refusal
                ? onAnswer(refusal, attempt, budget)
                : onSilence(((Silence) miss).kind, attempt, budget);
        boolean isLate = decision.step != Step.FAIL && decision.least.compareTo(remaining) >= 0;
        return isLate ? atOnce(Step.TOO_LATE) : decision;
    }

    private static Decision onSilence(Silence.Kind kind, int attempt, boolean budget) {
        if (kind == Silence.Kind.CLOSED) {
            return atOnce(Step.FAIL);
        }
        // The first time another replica may know more at once.
        if (attempt == 1 && kind != Silence.Kind.TIMED_OUT) {
            return atOnce(Step.ELSEWHERE);
        }
        return new Decision(elsewhere(attempt), Duration.ZERO, window(attempt, budget));
    }

    private static Decision onAnswer(Refusal refusal, int attempt, boolean budget) {
        Duration least = Objects.requireNonNullElse(refusal.retryAfter, Duration.ZERO);
        Duration window = window(attempt, budget);
        boolean isStale = refusal.is("STALE_ROUTE");
        boolean isFree = attempt <= REDIRECTS_FREE;
        boolean knowsLeader =
                refusal.is("NOT_LEADER") && refusal.hint.getShard().getLeaderNodeId() != 0;
        if (knowsLeader || (isStale && refusal.hint.getCurrentCount() > 0)) {
            return isFree ? atOnce(Step.FOLLOW) : new Decision(Step.FOLLOW, Duration.ZERO, window);
        }
        if (refusal.is("INTERNAL") && attempt > INTERNAL_TRIES) {
            return atOnce(Step.FAIL);
        }
        return switch (refusal.again) {
            case NEVER -> atOnce(Step.FAIL);
            case HERE, NEW_SEQUENCE -> new Decision(Step.SAME, least, window);
            case ELSEWHERE -> new Decision(elsewhere(attempt), least, window);
            case REFRESH -> isStale && isFree ? atOnce(Step.REFRESH) : new Decision(Step.REFRESH, least, window);
        };
    }

    private static Step elsewhere(int attempt) {
        return attempt % REFRESH_EVERY == 0 ? Step.REFRESH : Step.ELSEWHERE;
    }

    private static Decision atOnce(Step step) {
        return new Decision(step, Duration.ZERO, Duration.ZERO);
    }

    private static Duration window(int attempt, boolean budget) {
        long doubled = WINDOW_MIN_MS << Math.min(attempt - 1, 8);
        return Duration.ofMillis(budget ? Math.min(doubled, WINDOW_MAX_MS) : WINDOW_SPENT_MS);
    }
}
