package kv.bench;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import java.util.Arrays;
import java.util.concurrent.CompletableFuture;

/** jetcd, with its defaults. */
record EtcdStore(Client client) implements Store {
    static Store connect(String endpoints) {
        String[] urls = Arrays.stream(endpoints.split(",", -1))
                .map(endpoint -> endpoint.contains("://") ? endpoint : "http://" + endpoint)
                .toArray(String[]::new);
        return new EtcdStore(Client.builder().endpoints(urls).build());
    }

    @Override
    public CompletableFuture<?> put(byte[] key, byte[] value) {
        return client.getKVClient().put(ByteSequence.from(key), ByteSequence.from(value));
    }

    @Override
    public CompletableFuture<?> get(byte[] key) {
        return client.getKVClient().get(ByteSequence.from(key));
    }

    @Override
    public void close() {
        client.close();
    }
}
