// Reads and assigns the public types that 0.1.2 added or changed. It is compiled, and never run.

package kv.types;

import java.util.*;
import java.util.concurrent.*;
import kv.client.*;

class UsesAdds {
    <T> T add(Adds<T> it, Bytes a, long b, long c, long d, Expiry e) { return it.add(a, b, c, d, e); }
    <T> T add(Adds<T> it, Bytes a, long b, long c, long d) { return it.add(a, b, c, d); }
    <T> T add(Adds<T> it, Bytes a, long b) { return it.add(a, b); }
    <T> T add(Adds<T> it, String a, long b, long c, long d, Expiry e) { return it.add(a, b, c, d, e); }
    <T> T add(Adds<T> it, String a, long b, long c, long d) { return it.add(a, b, c, d); }
    <T> T add(Adds<T> it, String a, long b) { return it.add(a, b); }
}

class UsesAsyncKeyspace {
    CompletableFuture<ScanPage> scanPage(AsyncKeyspace it, Scan a) { return it.scanPage(a); }
    CompletableFuture<ScanPage> scanPage(AsyncKeyspace it, Scan a, String b) { return it.scanPage(a, b); }
}

class UsesAsyncTransaction {
    Adds<AsyncTransaction> asAdds(AsyncTransaction it) { return it; }
    CompletableFuture<AsyncTransaction> putKeepingTtl(AsyncTransaction it, Bytes a, Bytes b) { return it.putKeepingTtl(a, b); }
    CompletableFuture<AsyncTransaction> putKeepingTtl(AsyncTransaction it, String a, Bytes b) { return it.putKeepingTtl(a, b); }
    CompletableFuture<AsyncTransaction> putKeepingTtl(AsyncTransaction it, String a, String b) { return it.putKeepingTtl(a, b); }
    AsyncTransaction require(AsyncTransaction it, Condition a) { return it.require(a); }
}

class UsesDelivery {
    int attempt(Delivery it) { return it.attempt(); }
}

class UsesKeyspace {
    ScanPage scanPage(Keyspace it, Scan a) { return it.scanPage(a); }
    ScanPage scanPage(Keyspace it, Scan a, String b) { return it.scanPage(a, b); }
}

class UsesOrderedKey {
    String of(Object[] a) { return OrderedKey.of(a); }
    String prefix(Object[] a) { return OrderedKey.prefix(a); }
    List<String> split(Bytes a) { return OrderedKey.split(a); }
    List<String> split(String a) { return OrderedKey.split(a); }
}

class UsesScan {
    Scan userKeysOnly(Scan it) { return it.userKeysOnly(); }
}

class UsesScanPage {
    ScanPage create(List<Entry> a, Optional<String> b) { return new ScanPage(a, b); }
    List<Entry> entries(ScanPage it) { return it.entries(); }
    Optional<String> cursor(ScanPage it) { return it.cursor(); }
}

class UsesTransaction {
    Adds<Transaction> asAdds(Transaction it) { return it; }
    Transaction putKeepingTtl(Transaction it, Bytes a, Bytes b) { return it.putKeepingTtl(a, b); }
    Transaction putKeepingTtl(Transaction it, String a, Bytes b) { return it.putKeepingTtl(a, b); }
    Transaction putKeepingTtl(Transaction it, String a, String b) { return it.putKeepingTtl(a, b); }
    Transaction require(Transaction it, Condition a) { return it.require(a); }
}
