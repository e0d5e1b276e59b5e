package kv.client;

/** What became of a write that failed. */
public enum Outcome {
    /** It was not applied and never will be. Reads always fail so. */
    NOT_APPLIED,
    /** It may be applied, now or later. */
    UNKNOWN
}
