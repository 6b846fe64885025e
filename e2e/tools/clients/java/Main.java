import io.etcd.jetcd.Client;
import java.util.List;

/** Runs one scenario of `e2e clients` with jetcd. e2e/src/server/clients/scenario.rs describes how it is called. */
public final class Main {
    public static void main(String[] arguments) {
        // The library's threads would keep a failed scenario running.
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.err.println(error);
            Runtime.getRuntime().halt(1);
        });

        String[] endpoints = arguments[1].split(",");
        App app = new App(Client.builder().endpoints(endpoints).build(), List.of(endpoints), "/" + arguments[0] + "/");
        switch (arguments[0]) {
            case "writers" -> Keys.writers(app);
            case "values" -> Keys.values(app);
            case "pages" -> Keys.pages(app);
            case "watch" -> Watches.watch(app);
            case "leases" -> Sessions.leases(app);
            case "locks" -> Sessions.locks(app);
            case "elections" -> Sessions.elections(app);
            case "passwords" -> Passwords.passwords(app);
            default -> throw new IllegalArgumentException("unknown scenario " + arguments[0]);
        }
        System.exit(0);
    }
}
