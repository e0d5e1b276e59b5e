package kv.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.util.List;
import kv.v1.Kv;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

/** Range calls against failing and older nodes. */
final class RangesTest {
    private final Puppet node = new Puppet();
    private final KvClient kv = Fake.patient(node.address()).build();

    @AfterEach
    void close() {
        kv.close();
        node.close();
    }

    private KvException failAfterThreeKeys(DeleteRange range) {
        node.reply(Kv.PipelineReply.newBuilder()
                .setDeleteRange(
                        Kv.DeleteRangeResponse.newBuilder().setDeleted(3).setCursor(Bytes.of("c").wire)));
        node.refuse("KEYSPACE_NOT_FOUND");
        return assertThrows(KvException.KeyspaceNotFound.class, () -> kv.deleteRange(range));
    }

    @Test
    void aDeletionThatFailsMidwayReportsItsProgress() {
        KvException partial = failAfterThreeKeys(DeleteRange.all());
        assertEquals(3, partial.deleted());
        assertEquals(Outcome.UNKNOWN, partial.outcome());
        KvException dryRun = failAfterThreeKeys(DeleteRange.all().dryRun());
        assertEquals(0, dryRun.deleted());
        assertEquals(Outcome.NOT_APPLIED, dryRun.outcome());
    }

    @Test
    void optionsThatAnOlderNodeIgnoresGiveNoWrongResult() {
        var entry = Kv.KeyValue.getDefaultInstance();
        for (int scan = 0; scan < 3; scan++) {
            node.reply(Kv.PipelineReply.newBuilder()
                    .setScan(Kv.ScanResponse.newBuilder().addEntries(entry).addEntries(entry)));
        }
        assertEquals(2, kv.count(Scan.all()));
        assertEquals(1, kv.count(Scan.all().limit(1)));
        assertEquals(
                "REFUSED",
                assertThrows(
                                KvException.class,
                                () -> kv.scan(Scan.all().reverse()).toList())
                        .reason());
    }

    @Test
    void everyResponseMustConfirmThatItOmitsInternalRows() {
        var confirmed = Kv.ScanResponse.newBuilder().setUserKeysOnly(true).setCursor(Bytes.of("c").wire);
        Scan scan = Scan.all().userKeysOnly();
        for (Executable call : List.<Executable>of(
                () -> kv.count(scan),
                () -> kv.scanPage(scan),
                () -> kv.scan(scan).toList())) {
            node.reply(Kv.PipelineReply.newBuilder().setScan(confirmed));
            node.reply(Kv.PipelineReply.newBuilder().setScan(Kv.ScanResponse.getDefaultInstance()));
            Fake.assertRefused(call);
        }
        assertEquals(6, node.calls.size());
    }
}
