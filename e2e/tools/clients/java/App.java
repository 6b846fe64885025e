import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.kv.GetResponse;
import io.etcd.jetcd.kv.TxnResponse;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.stream.Collectors;

/** An application whose keys start with a prefix. It retries its calls. */
record App(Client client, List<String> endpoints, String prefix) {
    record Write(long revision, ByteSequence key, ByteSequence value) {
        static Write of(KeyValue kv) {
            return new Write(kv.getModRevision(), kv.getKey(), kv.getValue());
        }
    }

    ByteSequence key(Object name) {
        return Scenario.bytes(prefix + name);
    }

    GetResponse get(ByteSequence key, GetOption option) {
        return Scenario.retry(() -> client.getKVClient().get(key, option));
    }

    Optional<KeyValue> get(ByteSequence key) {
        return get(key, GetOption.DEFAULT).getKvs().stream().findFirst();
    }

    Map<ByteSequence, ByteSequence> contents() {
        List<KeyValue> kvs = get(key(""), GetOption.builder().isPrefix(true).build()).getKvs();
        return kvs.stream().collect(Collectors.toMap(KeyValue::getKey, KeyValue::getValue));
    }

    void put(ByteSequence key, ByteSequence value) {
        Scenario.retry(() -> client.getKVClient().put(key, value));
    }

    void delete(ByteSequence key) {
        Scenario.retry(() -> client.getKVClient().delete(key));
    }

    /** Writes a key exactly once, also if the call is retried. */
    Write create(ByteSequence key, ByteSequence value) {
        TxnResponse response = Scenario.retry(() -> client.getKVClient().txn()
            .If(new Cmp(key, Cmp.Op.EQUAL, CmpTarget.createRevision(0)))
            .Then(Op.put(key, value, PutOption.DEFAULT))
            .Else(Op.get(key, GetOption.DEFAULT))
            .commit());
        long revision = response.isSucceeded()
            ? response.getHeader().getRevision()
            : response.getGetResponses().get(0).getKvs().get(0).getModRevision();
        return new Write(revision, key, value);
    }
}
