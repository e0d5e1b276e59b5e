package kv.bench;

import java.util.concurrent.CompletableFuture;
import kv.client.AsyncKvClient;
import kv.client.Bytes;
import kv.client.KvClient;

/** The benchmark's adapter for the kv client. */
record KvStore(AsyncKvClient client) implements Store {
    static Store connect(String endpoints) {
        return new KvStore(KvClient.connect(endpoints).async());
    }

    @Override
    public CompletableFuture<?> put(byte[] key, byte[] value) {
        return client.put(Bytes.of(key), Bytes.of(value));
    }

    @Override
    public CompletableFuture<?> get(byte[] key) {
        return client.get(Bytes.of(key));
    }

    @Override
    public void close() {
        client.close();
    }
}
