import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.kv.GetResponse;
import io.etcd.jetcd.kv.TxnResponse;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/** The scenarios that read and write keys. */
final class Keys {
    /** Adds 1 to the counter and stores the result in the key receipt, unless that key exists. Returns the result. */
    private static ByteSequence increment(App app, ByteSequence receipt) {
        while (true) {
            KeyValue counter = app.get(app.key("counter")).orElseThrow();
            ByteSequence result = Scenario.bytes(Integer.parseInt(counter.getValue().toString()) + 1);
            TxnResponse response = Scenario.retry(() -> app.client().getKVClient().txn()
                .If(new Cmp(counter.getKey(), Cmp.Op.EQUAL, CmpTarget.modRevision(counter.getModRevision())),
                    new Cmp(receipt, Cmp.Op.EQUAL, CmpTarget.version(0)))
                .Then(Op.put(counter.getKey(), result, PutOption.DEFAULT), Op.put(receipt, result, PutOption.DEFAULT))
                .Else(Op.get(receipt, GetOption.DEFAULT))
                .commit());
            if (response.isSucceeded()) {
                return result;
            }

            List<KeyValue> earlier = response.getGetResponses().get(0).getKvs();
            if (!earlier.isEmpty()) {
                return earlier.get(0).getValue();
            }
        }
    }

    static void writers(App app) {
        app.put(app.key("counter"), Scenario.bytes(0));
        Map<ByteSequence, ByteSequence> record = new ConcurrentHashMap<>();
        var secondHalf = Scenario.inBackground(() -> {
            Scenario.midpoint();
            return null;
        });

        Scenario.inParallel(Scenario.WRITERS, writer -> {
            for (int n = 0, remaining = 4; remaining > 0; n++) {
                remaining -= secondHalf.isDone() ? 1 : 0;
                ByteSequence receipt = app.key(writer + "/" + n);
                record.put(receipt, increment(app, receipt));
                Scenario.pause();
            }
            return null;
        });

        Scenario.check(Set.copyOf(record.values()).size() == record.size(), "two increments had the same result");
        record.put(app.key("counter"), Scenario.bytes(record.size()));
        Scenario.check(app.contents().equals(record), "the keys differ from the record");
    }

    static void values(App app) {
        Map<ByteSequence, ByteSequence> record = new HashMap<>();
        Scenario.VALUE_SIZES.forEach(size -> record.put(app.key(size), Scenario.randomValue(size)));
        record.forEach(app::put);
        Scenario.midpoint();

        record.forEach((key, value) ->
            Scenario.check(app.get(key).orElseThrow().getValue().equals(value), key + " has another value"));
        Scenario.check(app.contents().equals(record), "the list differs from the written values");
    }

    static void pages(App app) {
        final int keys = 60;
        final int pageSize = 7;
        List<App.Write> record =
            Scenario.inParallel(keys, n -> app.create(app.key(100 + n), Scenario.randomValue(100 * (n + 1))));

        GetOption.Builder option = GetOption.builder().withRange(app.key("~")).withLimit(pageSize);
        GetResponse page = app.get(app.key(""), option.build());
        List<KeyValue> listed = new ArrayList<>(page.getKvs());
        option.withRevision(page.getHeader().getRevision());
        Scenario.midpoint();

        app.delete(app.key(120));
        app.put(app.key(130), Scenario.bytes("changed"));
        app.put(app.key(999), Scenario.bytes("added"));
        while (page.isMore()) {
            page = app.get(listed.get(listed.size() - 1).getKey().concat(Scenario.bytes("\0")), option.build());
            int remaining = keys - listed.size();
            Scenario.check(page.getCount() == remaining, "a page has the wrong count");
            Scenario.check(page.getKvs().size() == Math.min(pageSize, remaining), "a page has the wrong size");
            listed.addAll(page.getKvs());
        }

        List<App.Write> entries = listed.stream().map(App.Write::of).toList();
        Scenario.check(entries.equals(record), "the pages differ from the written keys");
    }
}
