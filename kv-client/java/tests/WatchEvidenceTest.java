package kv.client;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.List;
import java.util.Optional;
import java.util.concurrent.TimeUnit;
import java.util.function.IntFunction;
import org.junit.jupiter.api.Test;

/** When a certificate from an unknown CA ends the search for a node that serves a watch. */
final class WatchEvidenceTest {
    /** The second at which a search ends, or -1. A round has a letter for each node: {@code c} for an unknown CA. */
    private static int endOf(IntFunction<String> roundAt) {
        WatchEvidence evidence = new WatchEvidence();
        for (int second = 0; second < 30; second++) {
            String round = roundAt.apply(second);
            List<Optional<Refusal>> answers =
                    round.chars().mapToObj(WatchEvidenceTest::answer).toList();
            Silence untrusted = round.contains("c") ? Silence.unreachable("unknown CA") : null;
            long now = TimeUnit.SECONDS.toNanos(second);
            if (evidence.afterRound(answers, untrusted, now).isPresent()) {
                return second;
            }
        }
        return -1;
    }

    private static Optional<Refusal> answer(int letter) {
        return switch (letter) {
            case 'k' -> Optional.of(Refusal.foreseen("KEYSPACE_NOT_FOUND", "no such keyspace"));
            case 'r' -> Optional.of(Refusal.foreseen("NOT_READY", "it starts"));
            default -> Optional.empty();
        };
    }

    @Test
    void anUnknownCaEndsASearchOnlyAfterTenSecondsWithoutAnAnswer() {
        assertEquals(10, endOf(second -> "ccc"));
        assertEquals(10, endOf(second -> "-c-"));
        assertEquals(-1, endOf(second -> "cr-"));
        assertEquals(-1, endOf(second -> "---"));
    }

    @Test
    void anAnswerOrAnOutageRestartsTheTimeOfAnUnknownCa() {
        for (String round : List.of("---", "cr-", "ck-")) {
            assertEquals(21, endOf(second -> second == 10 ? round : "c--"), round);
        }
    }
}
