package kv.client;

/** The mode of a lock: exclusive, shared or semaphore. */
public sealed interface LockMode {
    LockMode EXCLUSIVE = new Exclusive();
    LockMode SHARED = new Shared();

    /** Returns the mode of a semaphore with up to {@code most} holders. */
    static LockMode among(int most) {
        if (most < 1) {
            throw KvException.invalid("mode", "a semaphore must allow at least 1 holder, not " + most);
        }
        return new Among(most);
    }

    /** Excludes all other holders. */
    record Exclusive() implements LockMode {
        @Override
        public String toString() {
            return "exclusive";
        }
    }

    /** Allows other holders in shared mode. */
    record Shared() implements LockMode {
        @Override
        public String toString() {
            return "shared";
        }
    }

    /** Allows up to {@code most} holders in total. */
    record Among(long most) implements LockMode {
        @Override
        public String toString() {
            return "among:" + most;
        }
    }
}
