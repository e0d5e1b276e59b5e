import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.LeaseOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchEvent;
import java.io.File;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;

/** Uses a store through jetcd, and prints each check that passed. Arguments: URLS CA_FILE USER PASSWORD. */
final class WithJetcd {
  private static final long TTL_SECONDS = 3600;

  private final Client client;
  private final KV kv;

  private WithJetcd(Client client) {
    this.client = client;
    this.kv = client.getKVClient();
  }

  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
  }

  private static void expect(Object actual, Object expected) {
    if (!expected.equals(actual)) {
      throw new AssertionError("expected " + expected + ", but got " + actual);
    }
  }

  private static void expectError(Future<?> call, String text) throws Exception {
    try {
      throw new AssertionError("expected " + text + ", but got " + call.get());
    } catch (ExecutionException error) {
      for (Throwable cause = error; cause != null; cause = cause.getCause()) {
        if (cause.toString().contains(text)) {
          return;
        }
      }
      throw error;
    }
  }

  private static Client connect(String[] arguments, String password) throws Exception {
    return Client.builder()
        .endpoints(arguments[0].split(","))
        .sslContext(tls -> tls.trustManager(new File(arguments[1])))
        .user(bytes(arguments[2]))
        .password(bytes(password))
        .build();
  }

  private List<String> values(String prefix) throws Exception {
    var found = kv.get(bytes(prefix), GetOption.builder().isPrefix(true).build()).get();
    return found.getKvs().stream().map(one -> one.getValue().toString(UTF_8)).toList();
  }

  private long grant() throws Exception {
    return client.getLeaseClient().grant(TTL_SECONDS).get().getID();
  }

  private void expectBlocked(Future<?> call, String prefix) throws Exception {
    while (!call.isDone() && values(prefix).size() < 2) {
      Thread.sleep(10);
    }
    expect(call.isDone(), false);
  }

  private void keys() throws Exception {
    kv.put(bytes("keys/1"), bytes("one")).get();
    kv.put(bytes("keys/2"), bytes("two")).get();
    expect(values("keys/"), List.of("one", "two"));
    expect(kv.delete(bytes("keys/"), DeleteOption.builder().isPrefix(true).build()).get().getDeleted(), 2L);
    expect(values("keys/"), List.of());
    System.out.println("keys");
  }

  private void txn() throws Exception {
    var key = bytes("txn");
    for (var value : List.of("first", "second")) {
      var isMissing = new Cmp(key, Cmp.Op.EQUAL, CmpTarget.version(0));
      var create = kv.txn().If(isMissing).Then(Op.put(key, bytes(value), PutOption.DEFAULT));
      expect(create.commit().get().isSucceeded(), value.equals("first"));
    }
    expect(values("txn"), List.of("first"));
    System.out.println("txn");
  }

  private void watch() throws Exception {
    var key = bytes("watched");
    var events = new LinkedBlockingQueue<WatchEvent>();
    long revision = kv.put(key, bytes("past")).get().getHeader().getRevision();
    var option = WatchOption.builder().withRevision(revision).withPrevKV(true).build();
    var watcher = client.getWatchClient().watch(key, option, response -> events.addAll(response.getEvents()));
    expect(events.take().getKeyValue().getValue(), bytes("past"));
    kv.delete(key).get();
    var deletion = events.take();
    expect(deletion.getEventType(), WatchEvent.EventType.DELETE);
    expect(deletion.getPrevKV().getModRevision(), revision);
    watcher.close();
    System.out.println("watch");
  }

  private void lease() throws Exception {
    var leases = client.getLeaseClient();
    long lease = grant();
    kv.put(bytes("leased"), bytes("1"), PutOption.builder().withLeaseId(lease).build()).get();
    expect(leases.keepAliveOnce(lease).get().getTTL(), TTL_SECONDS);
    var withKeys = LeaseOption.builder().withAttachedKeys().build();
    expect(leases.timeToLive(lease, withKeys).get().getKeys(), List.of(bytes("leased")));
    leases.revoke(lease).get();
    expect(values("leased"), List.of());
    System.out.println("lease");
  }

  private void lock() throws Exception {
    var locks = client.getLockClient();
    var held = locks.lock(bytes("job"), grant()).get();
    var waiter = locks.lock(bytes("job"), grant());
    expectBlocked(waiter, "job/");
    locks.unlock(held.getKey()).get();
    locks.unlock(waiter.get().getKey()).get();
    expect(values("job/"), List.of());
    System.out.println("lock");
  }

  private void election() throws Exception {
    var elections = client.getElectionClient();
    var name = bytes("primary");
    expectError(elections.leader(name), "NoLeaderException");
    var first = elections.campaign(name, grant(), bytes("first")).get().getLeader();
    var second = elections.campaign(name, grant(), bytes("second"));
    expectBlocked(second, "primary/");
    elections.resign(first).get();
    elections.proclaim(second.get().getLeader(), bytes("elected")).get();
    expectError(elections.proclaim(first, bytes("deposed")), "NotLeaderException");
    expect(elections.leader(name).get().getKv().getValue(), bytes("elected"));
    System.out.println("election");
  }

  public static void main(String[] arguments) throws Exception {
    try (var client = connect(arguments, arguments[3]);
        var stranger = connect(arguments, "wrong")) {
      var checks = new WithJetcd(client);
      checks.keys();
      checks.txn();
      checks.watch();
      checks.lease();
      checks.lock();
      checks.election();
      expectError(stranger.getKVClient().get(bytes("txn")), "authentication failed");
      System.out.println("password");
    }
  }
}
