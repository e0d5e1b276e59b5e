package kv.client;

import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;

/**
 * Collects each node's last error, to explain why a request failed. The final attempt alone can mislead: it may have
 * reached a replica that is itself waiting for a leader.
 */
final class Troubles {
    private final Map<String, Miss> last = new LinkedHashMap<>();

    void note(String who, Miss miss) {
        // A node that said why does not take it back by taking its time.
        boolean isLate = miss instanceof Silence silence && silence.kind == Silence.Kind.TIMED_OUT;
        if (!(isLate && last.get(who) instanceof Refusal)) {
            last.put(who, miss);
        }
    }

    String tell() {
        return last.entrySet().stream()
                .map(word -> word.getKey() + ": " + word.getValue().why())
                .collect(Collectors.joining("; "));
    }

    /** The answer that says most, or else all silences as one. */
    Miss cause() {
        List<Refusal> answers = last.values().stream()
                .filter(Refusal.class::isInstance)
                .map(Refusal.class::cast)
                .toList();
        if (answers.isEmpty()) {
            boolean isLate = last.values().stream().anyMatch(miss -> ((Silence) miss).kind == Silence.Kind.TIMED_OUT);
            return new Silence(
                    isLate ? Silence.Kind.TIMED_OUT : Silence.Kind.UNREACHABLE,
                    "no node is reachable: " + tell(),
                    false);
        }
        return answers.stream().filter(answer -> !answer.passes()).findFirst().orElse(answers.getFirst());
    }
}
