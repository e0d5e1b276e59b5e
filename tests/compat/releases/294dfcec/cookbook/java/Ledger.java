package kv.cookbook;

import java.util.List;
import kv.client.Added;
import kv.client.Batch;
import kv.client.Condition;
import kv.client.KvClient;
import kv.client.KvException;

/** Ledger: each transfer is one batch, which is applied at most once and never overdraws an account. */
final class Ledger {
    private static final String ACCOUNT = "{bank}:account:";
    private static final String TRANSFER = "{bank}:transfer:";

    private Ledger() {}

    static void run(KvClient kv) {
        kv.put(ACCOUNT + "ann", "100");
        for (String id : List.of("t1", "t1", "t2")) {
            System.out.println(id + ": " + transfer(kv, id, "ann", "bob", 60));
        }
        kv.batch(new Batch().delete(ACCOUNT + "ann").delete(ACCOUNT + "bob").delete(TRANSFER + "t1"));
    }

    private static String transfer(KvClient kv, String id, String payer, String payee, long amount) {
        if (amount <= 0) {
            throw new IllegalArgumentException("the amount must be positive");
        }
        try {
            Added paid = kv.batchWithValues(new Batch()
                    .require(Condition.absent(TRANSFER + id))
                    .put(TRANSFER + id, payer + " " + payee + " " + amount)
                    .add(ACCOUNT + payer, -amount, 0, Long.MAX_VALUE)
                    .add(ACCOUNT + payee, amount));
            if (!paid.result().applied()) {
                return "already applied";
            }
            List<Long> balances = paid.values();
            return payer + " has " + balances.get(0) + ", " + payee + " has " + balances.get(1);
        } catch (KvException.OutOfBounds account) {
            return account.key() + " holds only " + account.current();
        }
    }
}
