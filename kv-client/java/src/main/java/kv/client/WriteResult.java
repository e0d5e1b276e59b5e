package kv.client;

import java.util.Optional;

/**
 * The result of a conditional write. A failed condition is reported here, not as an exception.
 *
 * @param version the version of the written keys, or 0 if a condition failed
 * @param failedCondition the index of the first failed condition, or -1 if the write was applied
 * @param current the current entry of the failed condition's key
 */
public record WriteResult(boolean applied, long version, int failedCondition, Optional<Entry> current) {
    static WriteResult appliedAt(long version) {
        return new WriteResult(true, version, -1, Optional.empty());
    }

    static WriteResult refused(int condition, Optional<Entry> current) {
        return new WriteResult(false, 0, condition, current);
    }
}
