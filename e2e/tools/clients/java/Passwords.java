import io.etcd.jetcd.Client;
import java.util.ArrayList;
import java.util.List;

/** The scenario of passwords. The library retries after a refused token, so the suite counts those at the members. */
final class Passwords {
    private static App login(App app, String password) {
        Client client = Client.builder()
            .endpoints(app.endpoints().toArray(String[]::new))
            .user(Scenario.bytes("app"))
            .password(Scenario.bytes(password))
            .build();
        return new App(client, app.endpoints(), app.prefix());
    }

    static void passwords(App anonymous) {
        App intruder = login(anonymous, "wrong");
        Scenario.check(Scenario.failsWith("authentication failed", intruder::contents), "a wrong password was valid");

        // Each round has two calls, so a proxy sends the logins to all three members.
        List<App.Write> record = new ArrayList<>();
        for (int n = 0; n < 12; n++) {
            App user = login(anonymous, "app-password");
            record.add(user.create(user.key(n), Scenario.randomValue(100)));
            user.client().close();
        }

        App user = login(anonymous, "app-password");
        Runnable readForbidden = () -> user.get(Scenario.bytes("/forbidden"));
        Scenario.check(Scenario.failsWith("permission denied", readForbidden), "a forbidden key was read");
        Watches.Collector watch = new Watches.Collector(user.client(), user, record.get(0).revision());
        watch.expect(record);
        watch.watcher.close();
        Scenario.midpoint();

        for (App.Write write : record) {
            Scenario.check(App.Write.of(user.get(write.key()).orElseThrow()).equals(write), write.key() + " differs");
        }
    }
}
