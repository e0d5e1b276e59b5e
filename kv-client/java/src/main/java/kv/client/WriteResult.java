package kv.client;

import java.util.Optional;

/**
 * What a write with conditions did. A refusal is an answer, not an exception.
 *
 * @param version of every key it wrote; 0 if it was refused
 * @param failedCondition the position of the first condition that did not hold; -1 if it was applied
 * @param current the key of that condition as it is
 */
public record WriteResult(boolean applied, long version, int failedCondition, Optional<Entry> current) {
    static WriteResult appliedAt(long version) {
        return new WriteResult(true, version, -1, Optional.empty());
    }

    static WriteResult refused(int condition, Optional<Entry> current) {
        return new WriteResult(false, 0, condition, current);
    }
}
