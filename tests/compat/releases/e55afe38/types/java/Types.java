// Reads and assigns the public types of e55afe38. It is compiled, and never run.

package kv.types;

import java.nio.file.Path;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.function.*;
import java.util.stream.*;
import kv.client.*;

class UsesAsyncKeyspace {
    Puts<CompletableFuture<Long>> asPuts(AsyncKeyspace it) { return it; }
    AsyncKeyspace keyspace(AsyncKeyspace it, String a) { return it.keyspace(a); }
    CompletableFuture<AsyncKeyspace> createKeyspace(AsyncKeyspace it, String a) { return it.createKeyspace(a); }
    CompletableFuture<AsyncKeyspace> createKeyspace(AsyncKeyspace it, String a, KeyspaceOptions b) {
        return it.createKeyspace(a, b);
    }
    CompletableFuture<List<KeyspaceInfo>> keyspaces(AsyncKeyspace it) { return it.keyspaces(); }
    CompletableFuture<Boolean> deleteKeyspace(AsyncKeyspace it, String a) { return it.deleteKeyspace(a); }
    AsyncKeyspace withTimeout(AsyncKeyspace it, Duration a) { return it.withTimeout(a); }
    AsyncKeyspace withReads(AsyncKeyspace it, ReadMode a) { return it.withReads(a); }
    Keyspace blocking(AsyncKeyspace it) { return it.blocking(); }
    CompletableFuture<Optional<Entry>> get(AsyncKeyspace it, Bytes a) { return it.get(a); }
    CompletableFuture<Optional<Entry>> get(AsyncKeyspace it, String a) { return it.get(a); }
    CompletableFuture<List<Optional<Entry>>> getMany(AsyncKeyspace it, List<Bytes> a) { return it.getMany(a); }
    CompletableFuture<List<Optional<Entry>>> getMany(AsyncKeyspace it, String... a) { return it.getMany(a); }
    CompletableFuture<Long> put(AsyncKeyspace it, Bytes a, Bytes b, Expiry c) { return it.put(a, b, c); }
    CompletableFuture<Deleted> delete(AsyncKeyspace it, Bytes a) { return it.delete(a); }
    CompletableFuture<Deleted> delete(AsyncKeyspace it, String a) { return it.delete(a); }
    CompletableFuture<RangeDeleted> deleteRange(AsyncKeyspace it, DeleteRange a) { return it.deleteRange(a); }
    CompletableFuture<RangeDeleted> deleteRange(AsyncKeyspace it, String a, String b) { return it.deleteRange(a, b); }
    CompletableFuture<RangeDeleted> deletePrefix(AsyncKeyspace it, Bytes a) { return it.deletePrefix(a); }
    CompletableFuture<RangeDeleted> deletePrefix(AsyncKeyspace it, String a) { return it.deletePrefix(a); }
    CompletableFuture<Incremented> increment(AsyncKeyspace it, Bytes a, long b, Expiry c) {
        return it.increment(a, b, c);
    }
    CompletableFuture<Incremented> increment(AsyncKeyspace it, String a, long b, Expiry c) {
        return it.increment(a, b, c);
    }
    CompletableFuture<Incremented> increment(AsyncKeyspace it, Bytes a, long b) { return it.increment(a, b); }
    CompletableFuture<Incremented> increment(AsyncKeyspace it, String a, long b) { return it.increment(a, b); }
    CompletableFuture<WriteResult> compareAndSet(AsyncKeyspace it, Condition a, Bytes b, Expiry c) {
        return it.compareAndSet(a, b, c);
    }
    CompletableFuture<WriteResult> compareAndSet(AsyncKeyspace it, Condition a, String b, Expiry c) {
        return it.compareAndSet(a, b, c);
    }
    CompletableFuture<WriteResult> compareAndSet(AsyncKeyspace it, Condition a, Bytes b) {
        return it.compareAndSet(a, b);
    }
    CompletableFuture<WriteResult> compareAndSet(AsyncKeyspace it, Condition a, String b) {
        return it.compareAndSet(a, b);
    }
    CompletableFuture<WriteResult> compareAndDelete(AsyncKeyspace it, Condition a) { return it.compareAndDelete(a); }
    CompletableFuture<WriteResult> write(AsyncKeyspace it, Batch a) { return it.write(a); }
    CompletableFuture<WriteResult> batch(AsyncKeyspace it, Batch a) { return it.batch(a); }
    CompletableFuture<Boolean> expire(AsyncKeyspace it, Bytes a, Expiry b) { return it.expire(a, b); }
    CompletableFuture<Boolean> expire(AsyncKeyspace it, String a, Expiry b) { return it.expire(a, b); }
    CompletableFuture<TimeToLive> timeToLive(AsyncKeyspace it, Bytes a) { return it.timeToLive(a); }
    CompletableFuture<TimeToLive> timeToLive(AsyncKeyspace it, String a) { return it.timeToLive(a); }
    CompletableFuture<Long> snapshot(AsyncKeyspace it, Duration a) { return it.snapshot(a); }
    CompletableFuture<AsyncWatcher> watch(AsyncKeyspace it, Watch a) { return it.watch(a); }
    CompletableFuture<Lease> lease(AsyncKeyspace it, Duration a) { return it.lease(a); }
    CompletableFuture<Lock> lock(AsyncKeyspace it, LockRequest a) { return it.lock(a); }
    CompletableFuture<Lock> lock(AsyncKeyspace it, String a) { return it.lock(a); }
    CompletableFuture<Optional<Lock>> tryLock(AsyncKeyspace it, LockRequest a, Duration b) { return it.tryLock(a, b); }
    CompletableFuture<Optional<Lock>> tryLock(AsyncKeyspace it, String a, Duration b) { return it.tryLock(a, b); }
    CompletableFuture<List<Claim>> claims(AsyncKeyspace it, String a) { return it.claims(a); }
    Election election(AsyncKeyspace it, String a) { return it.election(a); }
    CompletableFuture<GroupConsumer> consumer(AsyncKeyspace it, ConsumerRequest a) { return it.consumer(a); }
    CompletableFuture<List<ConsumerGroup>> consumers(AsyncKeyspace it) { return it.consumers(); }
    CompletableFuture<Boolean> resetConsumer(AsyncKeyspace it, ConsumerRequest a) { return it.resetConsumer(a); }
    CompletableFuture<Boolean> deleteConsumer(AsyncKeyspace it, String a) { return it.deleteConsumer(a); }
    CompletableFuture<Long> count(AsyncKeyspace it, Scan a) { return it.count(a); }
    CompletableFuture<Page> scan(AsyncKeyspace it, Scan a) { return it.scan(a); }
    <T> CompletableFuture<T> transaction(AsyncKeyspace it, Function<AsyncTransaction, ? extends CompletionStage<T>> a) {
        return it.transaction(a);
    }
    <T> CompletableFuture<Committed<T>> versionedTransaction(AsyncKeyspace it, Function<AsyncTransaction, ? extends CompletionStage<T>> a) {
        return it.versionedTransaction(a);
    }
}

class UsesAsyncKvClient {
    AsyncKeyspace asAsyncKeyspace(AsyncKvClient it) { return it; }
    AutoCloseable asAutoCloseable(AsyncKvClient it) { return it; }
    CompletableFuture<AsyncKvClient> connect(String... a) { return AsyncKvClient.connect(a); }
    Optional<String> clusterId(AsyncKvClient it) { return it.clusterId(); }
    KvClient blocking(AsyncKvClient it) { return it.blocking(); }
    void close(AsyncKvClient it) { it.close(); }
}

class UsesAsyncTransaction {
    Puts<AsyncTransaction> asPuts(AsyncTransaction it) { return it; }
    CompletableFuture<Optional<Entry>> get(AsyncTransaction it, Bytes a) { return it.get(a); }
    CompletableFuture<Optional<Entry>> get(AsyncTransaction it, String a) { return it.get(a); }
    CompletableFuture<List<Entry>> scan(AsyncTransaction it, Scan a) { return it.scan(a); }
    AsyncTransaction put(AsyncTransaction it, Bytes a, Bytes b, Expiry c) { return it.put(a, b, c); }
    AsyncTransaction delete(AsyncTransaction it, Bytes a) { return it.delete(a); }
    AsyncTransaction delete(AsyncTransaction it, String a) { return it.delete(a); }
}

class UsesAsyncWatcher {
    AutoCloseable asAutoCloseable(AsyncWatcher it) { return it; }
    CompletableFuture<Optional<Commit>> next(AsyncWatcher it) { return it.next(); }
    Position position(AsyncWatcher it) { return it.position(); }
    void close(AsyncWatcher it) { it.close(); }
}

class UsesBatch {
    Puts<Batch> asPuts(Batch it) { return it; }
    Batch create() { return new Batch(); }
    Batch require(Batch it, Condition a) { return it.require(a); }
    Batch put(Batch it, Bytes a, Bytes b, Expiry c) { return it.put(a, b, c); }
    Batch delete(Batch it, Bytes a) { return it.delete(a); }
    Batch delete(Batch it, String a) { return it.delete(a); }
}

class UsesBytes {
    Comparable<Bytes> asComparable(Bytes it) { return it; }
    Bytes empty() { return Bytes.EMPTY; }
    Bytes of(String a) { return Bytes.of(a); }
    Bytes of(byte[] a) { return Bytes.of(a); }
    String text(Bytes it) { return it.text(); }
    byte[] toArray(Bytes it) { return it.toArray(); }
    int size(Bytes it) { return it.size(); }
    boolean isEmpty(Bytes it) { return it.isEmpty(); }
    int compareTo(Bytes it, Bytes a) { return it.compareTo(a); }
}

class UsesClaim {
    Claim create(String a, LockMode b, long c, boolean d) { return new Claim(a, b, c, d); }
    String owner(Claim it) { return it.owner(); }
    LockMode mode(Claim it) { return it.mode(); }
    long token(Claim it) { return it.token(); }
    boolean holds(Claim it) { return it.holds(); }
}

class UsesClientBuilder {
    ClientBuilder timeout(ClientBuilder it, Duration a) { return it.timeout(a); }
    ClientBuilder attemptTimeout(ClientBuilder it, Duration a) { return it.attemptTimeout(a); }
    ClientBuilder connectTimeout(ClientBuilder it, Duration a) { return it.connectTimeout(a); }
    ClientBuilder compression(ClientBuilder it, boolean a) { return it.compression(a); }
    ClientBuilder clusterId(ClientBuilder it, String a) { return it.clusterId(a); }
    ClientBuilder keyspace(ClientBuilder it, String a) { return it.keyspace(a); }
    ClientBuilder tls(ClientBuilder it, Tls a) { return it.tls(a); }
    ClientBuilder credentials(ClientBuilder it, Credentials a) { return it.credentials(a); }
    ClientBuilder executor(ClientBuilder it, Executor a) { return it.executor(a); }
    ClientBuilder listener(ClientBuilder it, RequestListener a) { return it.listener(a); }
    KvClient build(ClientBuilder it) { return it.build(); }
    KvClient connect(ClientBuilder it) { return it.connect(); }
    CompletableFuture<AsyncKvClient> connectAsync(ClientBuilder it) { return it.connectAsync(); }
}

class UsesCommit {
    Commit create(List<Event> a, Position b) { return new Commit(a, b); }
    List<Event> events(Commit it) { return it.events(); }
    Position position(Commit it) { return it.position(); }
}

class UsesCommitted {
    <T> Committed<T> create(T a, long b) { return new Committed<>(a, b); }
    <T> T value(Committed<T> it) { return it.value(); }
    <T> long version(Committed<T> it) { return it.version(); }
}

class UsesCondition {
    Condition absent(Bytes a) { return Condition.absent(a); }
    Condition absent(String a) { return Condition.absent(a); }
    Condition exists(Bytes a) { return Condition.exists(a); }
    Condition exists(String a) { return Condition.exists(a); }
    Condition value(Bytes a, Bytes b) { return Condition.value(a, b); }
    Condition value(String a, String b) { return Condition.value(a, b); }
    Condition version(Bytes a, long b) { return Condition.version(a, b); }
    Condition version(String a, long b) { return Condition.version(a, b); }
}

class UsesConsumerGroup {
    ConsumerGroup create(String a, Bytes b, int c) { return new ConsumerGroup(a, b, c); }
    String name(ConsumerGroup it) { return it.name(); }
    Bytes prefix(ConsumerGroup it) { return it.prefix(); }
    int partitions(ConsumerGroup it) { return it.partitions(); }
}

class UsesConsumerRequest {
    ConsumerRequest create(String a, Optional<Bytes> b, int c, Optional<Position> d, String e, Duration f, int g) {
        return new ConsumerRequest(a, b, c, d, e, f, g);
    }
    ConsumerRequest named(String a) { return ConsumerRequest.named(a); }
    ConsumerRequest prefix(ConsumerRequest it, Bytes a) { return it.prefix(a); }
    ConsumerRequest prefix(ConsumerRequest it, String a) { return it.prefix(a); }
    ConsumerRequest partitions(ConsumerRequest it, int a) { return it.partitions(a); }
    ConsumerRequest after(ConsumerRequest it, Position a) { return it.after(a); }
    ConsumerRequest owner(ConsumerRequest it, String a) { return it.owner(a); }
    ConsumerRequest ttl(ConsumerRequest it, Duration a) { return it.ttl(a); }
    ConsumerRequest deliverySize(ConsumerRequest it, int a) { return it.deliverySize(a); }
    String name(ConsumerRequest it) { return it.name(); }
    Optional<Bytes> prefix(ConsumerRequest it) { return it.prefix(); }
    int partitions(ConsumerRequest it) { return it.partitions(); }
    Optional<Position> after(ConsumerRequest it) { return it.after(); }
    String owner(ConsumerRequest it) { return it.owner(); }
    Duration ttl(ConsumerRequest it) { return it.ttl(); }
    int deliverySize(ConsumerRequest it) { return it.deliverySize(); }
}

class UsesCredentials {
    Credentials bearer(String a) { return Credentials.bearer(a); }
    Credentials token(String a) { return Credentials.token(a); }
    Credentials tokenFile(Path a) { return Credentials.tokenFile(a); }
    Credentials tokenProvider(Callable<String> a) { return Credentials.tokenProvider(a); }
    Credentials password(String a, String b) { return Credentials.password(a, b); }
}

class UsesDeleteRange {
    DeleteRange all() { return DeleteRange.all(); }
    DeleteRange prefix(Bytes a) { return DeleteRange.prefix(a); }
    DeleteRange prefix(String a) { return DeleteRange.prefix(a); }
    DeleteRange range(Bytes a, Bytes b) { return DeleteRange.range(a, b); }
    DeleteRange range(String a, String b) { return DeleteRange.range(a, b); }
    DeleteRange dryRun(DeleteRange it) { return it.dryRun(); }
}

class UsesDeleted {
    Deleted create(long a, boolean b) { return new Deleted(a, b); }
    boolean deleted(Deleted it) { return it.deleted(); }
    long version(Deleted it) { return it.version(); }
    boolean existed(Deleted it) { return it.existed(); }
}

class UsesDelivery {
    AutoCloseable asAutoCloseable(Delivery it) { return it; }
    List<Event> events(Delivery it) { return it.events(); }
    int partition(Delivery it) { return it.partition(); }
    boolean isHeld(Delivery it) { return it.isHeld(); }
    void acknowledge(Delivery it) { it.acknowledge(); }
    CompletableFuture<Void> acknowledgeAsync(Delivery it) { return it.acknowledgeAsync(); }
    WriteResult acknowledgeWith(Delivery it, Batch a) { return it.acknowledgeWith(a); }
    CompletableFuture<WriteResult> acknowledgeWithAsync(Delivery it, Batch a) { return it.acknowledgeWithAsync(a); }
    void acknowledgeIn(Delivery it, Transaction a) { it.acknowledgeIn(a); }
    CompletableFuture<Void> acknowledgeIn(Delivery it, AsyncTransaction a) { return it.acknowledgeIn(a); }
    void close(Delivery it) { it.close(); }
}

class UsesElection {
    Election ttl(Election it, Duration a) { return it.ttl(a); }
    Lock campaign(Election it, String a) { return it.campaign(a); }
    CompletableFuture<Lock> campaignAsync(Election it, String a) { return it.campaignAsync(a); }
    Optional<Leader> leader(Election it) { return it.leader(); }
    CompletableFuture<Optional<Leader>> leaderAsync(Election it) { return it.leaderAsync(); }
    LeaderObserver observe(Election it) { return it.observe(); }
}

class UsesEntry {
    Entry create(Bytes a, Bytes b, long c) { return new Entry(a, b, c); }
    String text(Entry it) { return it.text(); }
    Bytes key(Entry it) { return it.key(); }
    Bytes value(Entry it) { return it.value(); }
    long version(Entry it) { return it.version(); }
}

class UsesEvent {
    Event create(Bytes a, Optional<Bytes> b, long c, Optional<Entry> d) { return new Event(a, b, c, d); }
    Bytes key(Event it) { return it.key(); }
    Optional<Bytes> value(Event it) { return it.value(); }
    long version(Event it) { return it.version(); }
    Optional<Entry> previous(Event it) { return it.previous(); }
}

class UsesExpiry {
    Expiry never() { return Expiry.NEVER; }
    Expiry after(Duration a) { return Expiry.after(a); }
    Expiry with(Lease a) { return Expiry.with(a); }
    Expiry withLease(long a) { return Expiry.withLease(a); }
}

class UsesGroupConsumer {
    AutoCloseable asAutoCloseable(GroupConsumer it) { return it; }
    Optional<Delivery> next(GroupConsumer it) { return it.next(); }
    Optional<Delivery> next(GroupConsumer it, Duration a) { return it.next(a); }
    CompletableFuture<Optional<Delivery>> nextAsync(GroupConsumer it) { return it.nextAsync(); }
    void leave(GroupConsumer it) { it.leave(); }
    CompletableFuture<Void> leaveAsync(GroupConsumer it) { return it.leaveAsync(); }
    void close(GroupConsumer it) { it.close(); }
}

class UsesIncremented {
    Incremented create(long a, long b) { return new Incremented(a, b); }
    long value(Incremented it) { return it.value(); }
    long version(Incremented it) { return it.version(); }
}

class UsesKeyspace {
    Puts<Long> asPuts(Keyspace it) { return it; }
    Keyspace keyspace(Keyspace it, String a) { return it.keyspace(a); }
    Keyspace createKeyspace(Keyspace it, String a) { return it.createKeyspace(a); }
    Keyspace createKeyspace(Keyspace it, String a, KeyspaceOptions b) { return it.createKeyspace(a, b); }
    List<KeyspaceInfo> keyspaces(Keyspace it) { return it.keyspaces(); }
    boolean deleteKeyspace(Keyspace it, String a) { return it.deleteKeyspace(a); }
    Keyspace withTimeout(Keyspace it, Duration a) { return it.withTimeout(a); }
    Keyspace withReads(Keyspace it, ReadMode a) { return it.withReads(a); }
    AsyncKeyspace async(Keyspace it) { return it.async(); }
    Optional<Entry> get(Keyspace it, Bytes a) { return it.get(a); }
    Optional<Entry> get(Keyspace it, String a) { return it.get(a); }
    List<Optional<Entry>> getMany(Keyspace it, List<Bytes> a) { return it.getMany(a); }
    List<Optional<Entry>> getMany(Keyspace it, String... a) { return it.getMany(a); }
    Long put(Keyspace it, Bytes a, Bytes b, Expiry c) { return it.put(a, b, c); }
    Deleted delete(Keyspace it, Bytes a) { return it.delete(a); }
    Deleted delete(Keyspace it, String a) { return it.delete(a); }
    RangeDeleted deleteRange(Keyspace it, DeleteRange a) { return it.deleteRange(a); }
    RangeDeleted deleteRange(Keyspace it, String a, String b) { return it.deleteRange(a, b); }
    RangeDeleted deletePrefix(Keyspace it, Bytes a) { return it.deletePrefix(a); }
    RangeDeleted deletePrefix(Keyspace it, String a) { return it.deletePrefix(a); }
    Incremented increment(Keyspace it, Bytes a, long b, Expiry c) { return it.increment(a, b, c); }
    Incremented increment(Keyspace it, String a, long b, Expiry c) { return it.increment(a, b, c); }
    Incremented increment(Keyspace it, Bytes a, long b) { return it.increment(a, b); }
    Incremented increment(Keyspace it, String a, long b) { return it.increment(a, b); }
    WriteResult compareAndSet(Keyspace it, Condition a, Bytes b, Expiry c) { return it.compareAndSet(a, b, c); }
    WriteResult compareAndSet(Keyspace it, Condition a, String b, Expiry c) { return it.compareAndSet(a, b, c); }
    WriteResult compareAndSet(Keyspace it, Condition a, Bytes b) { return it.compareAndSet(a, b); }
    WriteResult compareAndSet(Keyspace it, Condition a, String b) { return it.compareAndSet(a, b); }
    WriteResult compareAndDelete(Keyspace it, Condition a) { return it.compareAndDelete(a); }
    WriteResult write(Keyspace it, Batch a) { return it.write(a); }
    WriteResult batch(Keyspace it, Batch a) { return it.batch(a); }
    boolean expire(Keyspace it, Bytes a, Expiry b) { return it.expire(a, b); }
    boolean expire(Keyspace it, String a, Expiry b) { return it.expire(a, b); }
    TimeToLive timeToLive(Keyspace it, Bytes a) { return it.timeToLive(a); }
    TimeToLive timeToLive(Keyspace it, String a) { return it.timeToLive(a); }
    long snapshot(Keyspace it, Duration a) { return it.snapshot(a); }
    Watcher watch(Keyspace it, Watch a) { return it.watch(a); }
    Lease lease(Keyspace it, Duration a) { return it.lease(a); }
    Lock lock(Keyspace it, LockRequest a) { return it.lock(a); }
    Lock lock(Keyspace it, String a) { return it.lock(a); }
    Optional<Lock> tryLock(Keyspace it, LockRequest a, Duration b) { return it.tryLock(a, b); }
    Optional<Lock> tryLock(Keyspace it, String a, Duration b) { return it.tryLock(a, b); }
    List<Claim> claims(Keyspace it, String a) { return it.claims(a); }
    Election election(Keyspace it, String a) { return it.election(a); }
    GroupConsumer consumer(Keyspace it, ConsumerRequest a) { return it.consumer(a); }
    List<ConsumerGroup> consumers(Keyspace it) { return it.consumers(); }
    boolean resetConsumer(Keyspace it, ConsumerRequest a) { return it.resetConsumer(a); }
    boolean deleteConsumer(Keyspace it, String a) { return it.deleteConsumer(a); }
    long count(Keyspace it, Scan a) { return it.count(a); }
    Stream<Entry> scan(Keyspace it, Scan a) { return it.scan(a); }
    <T, X extends Exception> T transaction(Keyspace it, Transaction.Body<T, X> a) throws X { return it.transaction(a); }
    <T, X extends Exception> Committed<T> versionedTransaction(Keyspace it, Transaction.Body<T, X> a) throws X {
        return it.versionedTransaction(a);
    }
}

class UsesKeyspaceInfo {
    String name(KeyspaceInfo it) { return it.name(); }
    KeyspaceKind kind(KeyspaceInfo it) { return it.kind(); }
    int shards(KeyspaceInfo it) { return it.shards(); }
    int replicas(KeyspaceInfo it) { return it.replicas(); }
    Duration retention(KeyspaceInfo it) { return it.retention(); }
}

class UsesKeyspaceKind {
    int read(KeyspaceKind it) { return switch (it) { case HASH, RANGE -> 0; }; }
}

class UsesKeyspaceOptions {
    KeyspaceOptions hash() { return KeyspaceOptions.hash(); }
    KeyspaceOptions range(List<Bytes> a) { return KeyspaceOptions.range(a); }
    KeyspaceOptions range(String... a) { return KeyspaceOptions.range(a); }
    KeyspaceOptions shards(KeyspaceOptions it, int a) { return it.shards(a); }
    KeyspaceOptions replicas(KeyspaceOptions it, int a) { return it.replicas(a); }
    KeyspaceOptions retention(KeyspaceOptions it, Duration a) { return it.retention(a); }
    KeyspaceOptions ifNotExists(KeyspaceOptions it) { return it.ifNotExists(); }
}

class UsesKvClient {
    Keyspace asKeyspace(KvClient it) { return it; }
    AutoCloseable asAutoCloseable(KvClient it) { return it; }
    String version() { return KvClient.VERSION; }
    KvClient connect(String... a) { return KvClient.connect(a); }
    ClientBuilder builder(String... a) { return KvClient.builder(a); }
    Optional<String> clusterId(KvClient it) { return it.clusterId(); }
    AsyncKvClient async(KvClient it) { return it.async(); }
    void close(KvClient it) { it.close(); }
}

class UsesKvExceptionAlreadyExists {
    KvException asKvException(KvException.AlreadyExists it) { return it; }
}

class UsesKvExceptionClosed {
    KvException asKvException(KvException.Closed it) { return it; }
}

class UsesKvExceptionDeadlineExceeded {
    KvException asKvException(KvException.DeadlineExceeded it) { return it; }
}

class UsesKvExceptionDenied {
    KvException asKvException(KvException.Denied it) { return it; }
}

class UsesKvExceptionInterrupted {
    KvException asKvException(KvException.Interrupted it) { return it; }
}

class UsesKvExceptionInvalidRequest {
    KvException asKvException(KvException.InvalidRequest it) { return it; }
}

class UsesKvExceptionKeyspaceNotFound {
    KvException asKvException(KvException.KeyspaceNotFound it) { return it; }
}

class UsesKvExceptionPositionCollected {
    KvException asKvException(KvException.PositionCollected it) { return it; }
}

class UsesKvExceptionUnreachable {
    KvException asKvException(KvException.Unreachable it) { return it; }
}

class UsesKvException {
    RuntimeException asRuntimeException(KvException it) { return it; }
    String reason(KvException it) { return it.reason(); }
    Outcome outcome(KvException it) { return it.outcome(); }
    long deleted(KvException it) { return it.deleted(); }
    String getMessage(KvException it) { return it.getMessage(); }
}

class UsesLeader {
    Leader create(String a, long b) { return new Leader(a, b); }
    String value(Leader it) { return it.value(); }
    long token(Leader it) { return it.token(); }
}

class UsesLeaderObserver {
    AutoCloseable asAutoCloseable(LeaderObserver it) { return it; }
    Optional<Leader> next(LeaderObserver it) { return it.next(); }
    CompletableFuture<Optional<Leader>> nextAsync(LeaderObserver it) { return it.nextAsync(); }
    void close(LeaderObserver it) { it.close(); }
}

class UsesLease {
    AutoCloseable asAutoCloseable(Lease it) { return it; }
    long id(Lease it) { return it.id(); }
    Condition guard(Lease it) { return it.guard(); }
    boolean isAlive(Lease it) { return it.isAlive(); }
    CompletableFuture<Void> lost(Lease it) { return it.lost(); }
    void revoke(Lease it) { it.revoke(); }
    CompletableFuture<Void> revokeAsync(Lease it) { return it.revokeAsync(); }
    void close(Lease it) { it.close(); }
}

class UsesLock {
    AutoCloseable asAutoCloseable(Lock it) { return it; }
    long token(Lock it) { return it.token(); }
    Condition guard(Lock it) { return it.guard(); }
    boolean isHeld(Lock it) { return it.isHeld(); }
    CompletableFuture<Void> lost(Lock it) { return it.lost(); }
    void release(Lock it) { it.release(); }
    CompletableFuture<Void> releaseAsync(Lock it) { return it.releaseAsync(); }
    void close(Lock it) { it.close(); }
}

class UsesLockModeAmong {
    LockMode asLockMode(LockMode.Among it) { return it; }
    LockMode.Among create(long a) { return new LockMode.Among(a); }
    long most(LockMode.Among it) { return it.most(); }
}

class UsesLockModeExclusive {
    LockMode asLockMode(LockMode.Exclusive it) { return it; }
    LockMode.Exclusive create() { return new LockMode.Exclusive(); }
}

class UsesLockModeShared {
    LockMode asLockMode(LockMode.Shared it) { return it; }
    LockMode.Shared create() { return new LockMode.Shared(); }
}

class UsesLockMode {
    LockMode exclusive() { return LockMode.EXCLUSIVE; }
    LockMode shared() { return LockMode.SHARED; }
    LockMode among(int a) { return LockMode.among(a); }
}

class UsesLockRequest {
    LockRequest create(String a, LockMode b, String c, Duration d) { return new LockRequest(a, b, c, d); }
    LockRequest named(String a) { return LockRequest.named(a); }
    LockRequest mode(LockRequest it, LockMode a) { return it.mode(a); }
    LockRequest owner(LockRequest it, String a) { return it.owner(a); }
    LockRequest ttl(LockRequest it, Duration a) { return it.ttl(a); }
    String name(LockRequest it) { return it.name(); }
    LockMode mode(LockRequest it) { return it.mode(); }
    String owner(LockRequest it) { return it.owner(); }
    Duration ttl(LockRequest it) { return it.ttl(); }
}

class UsesOpenTelemetryListener {
    RequestListener asRequestListener(OpenTelemetryListener it) { return it; }
    OpenTelemetryListener create(io.opentelemetry.api.OpenTelemetry a) { return new OpenTelemetryListener(a); }
    RequestListener capture(OpenTelemetryListener it) { return it.capture(); }
    RequestListener.Observation started(OpenTelemetryListener it, RequestListener.Request a) { return it.started(a); }
}

class UsesOutcome {
    int read(Outcome it) { return switch (it) { case NOT_APPLIED, UNKNOWN -> 0; }; }
}

class UsesPage {
    List<Entry> entries(Page it) { return it.entries(); }
    boolean hasNext(Page it) { return it.hasNext(); }
    CompletableFuture<Page> next(Page it) { return it.next(); }
    CompletableFuture<List<Entry>> toList(Page it) { return it.toList(); }
}

class UsesPosition {
    Position fromBytes(byte[] a) { return Position.fromBytes(a); }
    byte[] toBytes(Position it) { return it.toBytes(); }
}

class UsesPuts {
    <R> R put(Puts<R> it, Bytes a, Bytes b, Expiry c) { return it.put(a, b, c); }
    <R> R put(Puts<R> it, String a, Bytes b, Expiry c) { return it.put(a, b, c); }
    <R> R put(Puts<R> it, String a, String b, Expiry c) { return it.put(a, b, c); }
    <R> R put(Puts<R> it, Bytes a, Bytes b) { return it.put(a, b); }
    <R> R put(Puts<R> it, String a, Bytes b) { return it.put(a, b); }
    <R> R put(Puts<R> it, String a, String b) { return it.put(a, b); }
    class Stub<R> implements Puts<R> {
        public R put(Bytes a, Bytes b, Expiry c) { throw new AssertionError(); }
    }
}

class UsesRangeDeleted {
    RangeDeleted create(long a, boolean b, long c) { return new RangeDeleted(a, b, c); }
    long deleted(RangeDeleted it) { return it.deleted(); }
    boolean atomic(RangeDeleted it) { return it.atomic(); }
    long version(RangeDeleted it) { return it.version(); }
}

class UsesReadMode {
    ReadMode linearizable() { return ReadMode.LINEARIZABLE; }
    ReadMode lease() { return ReadMode.LEASE; }
    ReadMode stale() { return ReadMode.STALE; }
    ReadMode stale(Duration a) { return ReadMode.stale(a); }
    ReadMode snapshot(long a) { return ReadMode.snapshot(a); }
}

class UsesRequestListenerObservation {
    void finished(RequestListener.Observation it, RequestListener.Result a) { it.finished(a); }
    Optional<RequestListener.TraceContext> traceContext(RequestListener.Observation it) { return it.traceContext(); }
    class Stub implements RequestListener.Observation {
        public void finished(RequestListener.Result a) { throw new AssertionError(); }
    }
}

class UsesRequestListenerRequest {
    RequestListener.Request create(String a, String b) { return new RequestListener.Request(a, b); }
    String operation(RequestListener.Request it) { return it.operation(); }
    String keyspace(RequestListener.Request it) { return it.keyspace(); }
}

class UsesRequestListenerResult {
    RequestListener.Result create(Duration a, int b, Optional<Throwable> c) {
        return new RequestListener.Result(a, b, c);
    }
    Duration duration(RequestListener.Result it) { return it.duration(); }
    int attempts(RequestListener.Result it) { return it.attempts(); }
    Optional<Throwable> error(RequestListener.Result it) { return it.error(); }
}

class UsesRequestListenerTraceContext {
    RequestListener.TraceContext create(String a, String b, boolean c) {
        return new RequestListener.TraceContext(a, b, c);
    }
    String traceId(RequestListener.TraceContext it) { return it.traceId(); }
    String spanId(RequestListener.TraceContext it) { return it.spanId(); }
    boolean sampled(RequestListener.TraceContext it) { return it.sampled(); }
}

class UsesRequestListener {
    RequestListener.Observation started(RequestListener it, RequestListener.Request a) { return it.started(a); }
    RequestListener capture(RequestListener it) { return it.capture(); }
    class Stub implements RequestListener {
        public RequestListener.Observation started(RequestListener.Request a) { throw new AssertionError(); }
    }
}

class UsesScan {
    Scan all() { return Scan.all(); }
    Scan prefix(Bytes a) { return Scan.prefix(a); }
    Scan prefix(String a) { return Scan.prefix(a); }
    Scan range(Bytes a, Bytes b) { return Scan.range(a, b); }
    Scan range(String a, String b) { return Scan.range(a, b); }
    Scan matching(Scan it, Bytes a) { return it.matching(a); }
    Scan matching(Scan it, String a) { return it.matching(a); }
    Scan limit(Scan it, long a) { return it.limit(a); }
    Scan pageSize(Scan it, int a) { return it.pageSize(a); }
    Scan keysOnly(Scan it) { return it.keysOnly(); }
    Scan reverse(Scan it) { return it.reverse(); }
}

class UsesTimeToLive {
    TimeToLive create(boolean a, Optional<Duration> b) { return new TimeToLive(a, b); }
    boolean exists(TimeToLive it) { return it.exists(); }
    Optional<Duration> left(TimeToLive it) { return it.left(); }
}

class UsesTls {
    Tls system() { return Tls.system(); }
    Tls trusting(String a) { return Tls.trusting(a); }
    Tls withCertificate(Tls it, String a, String b) { return it.withCertificate(a, b); }
}

class UsesTransactionBody {
    <T, X extends Exception> T run(Transaction.Body<T, X> it, Transaction a) throws X { return it.run(a); }
    class Stub<T, X extends Exception> implements Transaction.Body<T, X> {
        public T run(Transaction a) throws X { throw new AssertionError(); }
    }
}

class UsesTransaction {
    Puts<Transaction> asPuts(Transaction it) { return it; }
    Optional<Entry> get(Transaction it, Bytes a) { return it.get(a); }
    Optional<Entry> get(Transaction it, String a) { return it.get(a); }
    List<Entry> scan(Transaction it, Scan a) { return it.scan(a); }
    Transaction put(Transaction it, Bytes a, Bytes b, Expiry c) { return it.put(a, b, c); }
    Transaction delete(Transaction it, Bytes a) { return it.delete(a); }
    Transaction delete(Transaction it, String a) { return it.delete(a); }
}

class UsesWatch {
    Watch all() { return Watch.all(); }
    Watch key(Bytes a) { return Watch.key(a); }
    Watch key(String a) { return Watch.key(a); }
    Watch prefix(Bytes a) { return Watch.prefix(a); }
    Watch prefix(String a) { return Watch.prefix(a); }
    Watch range(Bytes a, Bytes b) { return Watch.range(a, b); }
    Watch range(String a, String b) { return Watch.range(a, b); }
    Watch keysOnly(Watch it) { return it.keysOnly(); }
    Watch previous(Watch it) { return it.previous(); }
    Watch after(Watch it, Position a) { return it.after(a); }
    Watch afterVersion(Watch it, long a) { return it.afterVersion(a); }
}

class UsesWatcher {
    Iterable<Commit> asIterable(Watcher it) { return it; }
    AutoCloseable asAutoCloseable(Watcher it) { return it; }
    Optional<Commit> next(Watcher it) { return it.next(); }
    Optional<Commit> next(Watcher it, Duration a) { return it.next(a); }
    Position position(Watcher it) { return it.position(); }
    Iterator<Commit> iterator(Watcher it) { return it.iterator(); }
    void close(Watcher it) { it.close(); }
}

class UsesWriteResult {
    WriteResult create(boolean a, long b, int c, Optional<Entry> d) { return new WriteResult(a, b, c, d); }
    boolean applied(WriteResult it) { return it.applied(); }
    long version(WriteResult it) { return it.version(); }
    int failedCondition(WriteResult it) { return it.failedCondition(); }
    Optional<Entry> current(WriteResult it) { return it.current(); }
}
