package kv.client;

/** Whether a failed write may have been applied. */
public enum Outcome {
    /** The write was not applied and never will be. Failed reads always have this outcome. */
    NOT_APPLIED,
    /** The write may have been applied, or may be applied later. */
    UNKNOWN
}
