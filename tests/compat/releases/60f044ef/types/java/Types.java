// Reads and assigns the public types that 0.1.1 (60f044ef) added or changed. It is compiled, and never run.

package kv.types;

import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import kv.client.*;

class UsesAdded {
    Added create(WriteResult a, List<Long> b) { return new Added(a, b); }
    WriteResult result(Added it) { return it.result(); }
    List<Long> values(Added it) { return it.values(); }
}

class UsesAsyncKeyspace {
    CompletableFuture<Added> batchWithValues(AsyncKeyspace it, Batch a) { return it.batchWithValues(a); }
    CompletableFuture<PinnedSnapshot> pinSnapshot(AsyncKeyspace it, Duration a) { return it.pinSnapshot(a); }
    CompletableFuture<Void> releaseSnapshot(AsyncKeyspace it, PinnedSnapshot a) { return it.releaseSnapshot(a); }
}

class UsesBatch {
    Batch add(Batch it, Bytes a, long b, long c, long d, Expiry e) { return it.add(a, b, c, d, e); }
    Batch add(Batch it, Bytes a, long b, long c, long d) { return it.add(a, b, c, d); }
    Batch add(Batch it, Bytes a, long b) { return it.add(a, b); }
    Batch add(Batch it, String a, long b, long c, long d, Expiry e) { return it.add(a, b, c, d, e); }
    Batch add(Batch it, String a, long b, long c, long d) { return it.add(a, b, c, d); }
    Batch add(Batch it, String a, long b) { return it.add(a, b); }
}

class UsesKeyspace {
    Added batchWithValues(Keyspace it, Batch a) { return it.batchWithValues(a); }
    PinnedSnapshot pinSnapshot(Keyspace it, Duration a) { return it.pinSnapshot(a); }
    void releaseSnapshot(Keyspace it, PinnedSnapshot a) { it.releaseSnapshot(a); }
}

class UsesKeyspaceOptions {
    KeyspaceOptions withoutFastFailover(KeyspaceOptions it) { return it.withoutFastFailover(); }
}

class UsesKvExceptionOutOfBounds {
    KvException asKvException(KvException.OutOfBounds it) { return it; }
    Bytes key(KvException.OutOfBounds it) { return it.key(); }
    int operation(KvException.OutOfBounds it) { return it.operation(); }
    long current(KvException.OutOfBounds it) { return it.current(); }
}

class UsesPinnedSnapshot {
    PinnedSnapshot create(long a, long b) { return new PinnedSnapshot(a, b); }
    long at(PinnedSnapshot it) { return it.at(); }
    long pinId(PinnedSnapshot it) { return it.pinId(); }
}
