import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Election;
import io.etcd.jetcd.election.CampaignResponse;
import io.etcd.jetcd.election.LeaderResponse;
import io.etcd.jetcd.lease.LeaseTimeToLiveResponse;
import io.etcd.jetcd.options.LeaseOption;
import io.etcd.jetcd.options.PutOption;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;

/** The scenarios of leases, and of the locks and elections that use them, which are services of the server. */
final class Sessions {
    /** In seconds. No scenario lasts as long. */
    private static final long LONG_TTL = 600;
    private static final long SHORT_TTL = 2;
    private static final int CONTENDERS = 3;
    private static final String LEASE_NOT_FOUND = "requested lease not found";

    private static long grant(App app, long ttl) {
        return Scenario.retry(() -> app.client().getLeaseClient().grant(ttl)).getID();
    }

    private static void revoke(App app, long lease) {
        // A retry finds the lease revoked.
        Scenario.failsWith(LEASE_NOT_FOUND, () -> Scenario.retry(() -> app.client().getLeaseClient().revoke(lease)));
    }

    /** Writes a key with a new lease. It starts again if the lease expires before the write. */
    private static long putLeased(App app, ByteSequence key, long ttl) {
        while (true) {
            long lease = grant(app, ttl);
            PutOption option = PutOption.builder().withLeaseId(lease).build();
            Runnable put = () -> Scenario.retry(() -> app.client().getKVClient().put(key, key, option));
            if (!Scenario.failsWith(LEASE_NOT_FOUND, put)) {
                return lease;
            }
        }
    }

    private static LeaseTimeToLiveResponse timeToLive(App app, long lease) {
        LeaseOption option = LeaseOption.builder().withAttachedKeys().build();
        return Scenario.retry(() -> app.client().getLeaseClient().timeToLive(lease, option));
    }

    private static double secondsSince(long start) {
        return (System.nanoTime() - start) / 1e9;
    }

    static void leases(App app) {
        long lease = putLeased(app, app.key("kept"), LONG_TTL);
        long start = System.nanoTime();
        putLeased(app, app.key("abandoned"), SHORT_TTL);
        Scenario.midpoint();

        Scenario.waitUntil("the abandoned lease expires", () -> app.get(app.key("abandoned")).isEmpty());
        Scenario.check(secondsSince(start) >= SHORT_TTL, "the lease expired early");

        Scenario.waitUntil("the TTL decreases", () -> timeToLive(app, lease).getTTL() <= LONG_TTL - 3);
        start = System.nanoTime();
        long renewed = Scenario.retry(() -> app.client().getLeaseClient().keepAliveOnce(lease)).getTTL();
        Scenario.check(renewed == LONG_TTL, "the renewal has the TTL " + renewed);
        LeaseTimeToLiveResponse state = timeToLive(app, lease);
        Scenario.check(state.getTTL() >= LONG_TTL - 1 - secondsSince(start), "the renewal has not reset the TTL");
        Scenario.check(state.getKeys().equals(List.of(app.key("kept"))), "the lease has other keys");

        revoke(app, lease);
        Scenario.check(app.get(app.key("kept")).isEmpty(), "the key has outlived its lease");
    }

    /** Returns the key that holds the lock. */
    private static ByteSequence lock(App app) {
        long lease = grant(app, LONG_TTL);
        return Scenario.retry(() -> app.client().getLockClient().lock(app.key("lock"), lease)).getKey();
    }

    private static void unlock(App app, ByteSequence key) {
        Scenario.retry(() -> app.client().getLockClient().unlock(key));
    }

    private static int count(App app) {
        return app.get(app.key("counter")).map(kv -> Integer.parseInt(kv.getValue().toString())).orElse(0);
    }

    static void locks(App app) {
        ByteSequence first = lock(app);
        AtomicInteger holders = new AtomicInteger(1);
        var contenders = Scenario.inBackground(() -> Scenario.inParallel(CONTENDERS, n -> {
            ByteSequence key = lock(app);
            Scenario.check(holders.incrementAndGet() == 1, "the lock has two holders");
            app.put(app.key("counter"), Scenario.bytes(count(app) + 1));
            holders.decrementAndGet();
            unlock(app, key);
            return null;
        }));
        Scenario.waitUntil("all contenders wait", () -> app.contents().size() > CONTENDERS);
        Scenario.midpoint();

        holders.decrementAndGet();
        unlock(app, first);
        Scenario.await(contenders);
        Scenario.check(count(app) == CONTENDERS, "the holders have lost an update");
    }

    private static CompletableFuture<CampaignResponse> campaign(App app, long lease, String name) {
        Election election = app.client().getElectionClient();
        return Scenario.inBackground(
            () -> Scenario.retry(() -> election.campaign(app.key("election"), lease, Scenario.bytes(name))));
    }

    /** Returns a list that receives the names of the leaders. */
    private static List<String> observe(App app) {
        List<String> leaders = new CopyOnWriteArrayList<>();
        app.client().getElectionClient().observe(app.key("election"), new Election.Listener() {
            @Override
            public void onNext(LeaderResponse response) {
                leaders.add(response.getKv().getValue().toString());
            }

            @Override
            public void onError(Throwable error) {
                System.err.println(error);
            }

            @Override
            public void onCompleted() {
                System.err.println("the observation has ended");
            }
        });
        return leaders;
    }

    static void elections(App app) {
        long firstLease = grant(app, LONG_TTL);
        Scenario.await(campaign(app, firstLease, "first"));
        CompletableFuture<CampaignResponse> second = campaign(app, grant(app, LONG_TTL), "second");
        Scenario.waitUntil("both campaign", () -> app.contents().size() == 2);
        Scenario.midpoint();

        // The library does not resume an observation, so it starts once the cluster serves again.
        Scenario.check(app.contents().size() == 2, "a candidate has lost its key");
        List<String> leaders = observe(app);
        Scenario.waitUntil("the observer sees a leader", () -> !leaders.isEmpty());
        Scenario.check(!second.isDone(), "both candidates are elected");

        revoke(app, firstLease);
        Scenario.await(second);
        Scenario.waitUntil("the observer sees another leader", () -> leaders.size() > 1);
        Scenario.check(leaders.equals(List.of("first", "second")), "the observer has seen " + leaders);
    }
}
