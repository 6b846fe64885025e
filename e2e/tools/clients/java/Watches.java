import io.etcd.jetcd.Client;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchEvent;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;

/** The scenario of watches. */
final class Watches {
    /** Collects the events of an application's keys. */
    static final class Collector {
        private final List<WatchEvent> events = new CopyOnWriteArrayList<>();
        final Watch.Watcher watcher;

        Collector(Client client, App app, long startRevision) {
            WatchOption option = WatchOption.builder().isPrefix(true).withRevision(startRevision).build();
            Watch.Listener listener =
                Watch.listener(response -> events.addAll(response.getEvents()), error -> System.err.println(error));
            watcher = client.getWatchClient().watch(app.key(""), option, listener);
        }

        List<WatchEvent> take(int count) {
            Scenario.waitUntil("the watch delivers " + count + " events", () -> events.size() >= count);
            List<WatchEvent> taken = List.copyOf(events);
            events.removeAll(taken);
            return taken;
        }

        void expect(List<App.Write> record) {
            var received = take(record.size()).stream().map(event -> App.Write.of(event.getKeyValue())).toList();
            Scenario.check(received.equals(record), received.size() + " events differ from the writes");
        }
    }

    /** Lets concurrent writers create small values, and one of each of the large sizes. Returns the writes in order. */
    private static List<App.Write> createBatch(App app, String name, List<Integer> largeSizes) {
        List<Integer> sizes = new ArrayList<>(Collections.nCopies(20, 100));
        sizes.addAll(largeSizes);
        List<App.Write> writes = new ArrayList<>(Scenario.inParallel(
            sizes.size(), n -> app.create(app.key(name + "/" + n), Scenario.randomValue(sizes.get(n)))));
        writes.sort(Comparator.comparingLong(App.Write::revision));
        return writes;
    }

    static void watch(App app) {
        // One of these watches is at the member that is killed. The library resumes it by itself.
        long start = app.create(app.key(""), Scenario.bytes("start")).revision() + 1;
        List<Collector> watches = app.endpoints().stream()
            .map(endpoint -> new Collector(Client.builder().endpoints(endpoint).build(), app, start))
            .toList();

        List<App.Write> first = createBatch(app, "first", Scenario.VALUE_SIZES);
        watches.forEach(each -> each.expect(first));
        Scenario.midpoint();
        List<App.Write> second = createBatch(app, "second", List.of());
        watches.forEach(each -> each.expect(second));
        watches.forEach(each -> each.watcher.close());

        List<App.Write> missed = createBatch(app, "missed", List.of(64 << 10));
        Collector resumed = new Collector(app.client(), app, second.get(second.size() - 1).revision() + 1);
        missed.addAll(createBatch(app, "last", List.of()));
        resumed.expect(missed);

        app.delete(app.key(""));
        WatchEvent event = resumed.take(1).get(0);
        boolean isDeletion = event.getEventType() == WatchEvent.EventType.DELETE;
        Scenario.check(isDeletion && event.getKeyValue().getKey().equals(app.key("")), "the event is not the deletion");
    }
}
