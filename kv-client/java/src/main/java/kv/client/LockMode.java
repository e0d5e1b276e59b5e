package kv.client;

/** Beside whom a lock is held. */
public sealed interface LockMode {
    LockMode EXCLUSIVE = new Exclusive();
    LockMode SHARED = new Shared();

    /** So many at once: a semaphore. */
    static LockMode among(int most) {
        if (most < 1) {
            throw KvException.invalid("mode", "a lock is held among at least 1, not " + most);
        }
        return new Among(most);
    }

    /** Beside nobody. */
    record Exclusive() implements LockMode {
        @Override
        public String toString() {
            return "exclusive";
        }
    }

    /** Beside others that share it. */
    record Shared() implements LockMode {
        @Override
        public String toString() {
            return "shared";
        }
    }

    /** So many at once, this one included. */
    record Among(long most) implements LockMode {
        @Override
        public String toString() {
            return "among:" + most;
        }
    }
}
