import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.common.exception.ErrorCode;
import io.etcd.jetcd.common.exception.EtcdExceptionFactory;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.List;
import java.util.Random;
import java.util.Scanner;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;
import java.util.function.IntFunction;
import java.util.function.Supplier;
import java.util.stream.IntStream;

/** What the Java scenarios share. */
final class Scenario {
    static final int WRITERS = 4;
    static final List<Integer> VALUE_SIZES = List.of(100, 1 << 10, 4 << 10, 16 << 10, 64 << 10, 256 << 10, 1 << 20);
    /** Detects a hang, not a slow machine. */
    private static final Duration PATIENCE = Duration.ofMinutes(1);

    /** Waits until the suite lets the scenario continue. The leader may have been killed by then. */
    static void midpoint() {
        System.out.println("midpoint");
        new Scanner(System.in).nextLine();
    }

    static void check(boolean condition, String message) {
        if (!condition) {
            throw new AssertionError(message);
        }
    }

    static void pause() {
        LockSupport.parkNanos(Duration.ofMillis(50).toNanos());
    }

    static <T> T await(CompletableFuture<T> call) {
        return call.orTimeout(PATIENCE.toSeconds(), TimeUnit.SECONDS).join();
    }

    /** Retries a call while its error is transient. A failed attempt may still have had its effect. */
    static <T> T retry(Supplier<CompletableFuture<T>> call) {
        for (long start = System.nanoTime(); ; pause()) {
            try {
                return await(call.get());
            } catch (CompletionException error) {
                if (!isTransient(error.getCause()) || isOverdue(start)) {
                    throw error;
                }
            }
        }
    }

    /** Whether an election or a lost connection explains an error. */
    private static boolean isTransient(Throwable error) {
        return EtcdExceptionFactory.toEtcdException(error).getErrorCode() == ErrorCode.UNAVAILABLE
            || mentions(error, "ClosedChannelException")
            // etcd has no gRPC code for the errors of its lock service, or for a renewal during a leader change.
            || mentions(error, "etcdserver: request timed out")
            || mentions(error, "etcdserver: leader changed")
            || mentions(error, "not a primary lessor");
    }

    private static boolean mentions(Throwable error, String text) {
        return error != null && (error.toString().contains(text) || mentions(error.getCause(), text));
    }

    /** Returns true if the call fails with this message, and false if it succeeds. */
    static boolean failsWith(String message, Runnable call) {
        try {
            call.run();
            return false;
        } catch (CompletionException error) {
            if (!mentions(error, message)) {
                throw error;
            }
            return true;
        }
    }

    static void waitUntil(String description, BooleanSupplier condition) {
        for (long start = System.nanoTime(); !condition.getAsBoolean(); pause()) {
            check(!isOverdue(start), "timed out: " + description);
        }
    }

    private static boolean isOverdue(long start) {
        return System.nanoTime() - start > PATIENCE.toNanos();
    }

    static <T> CompletableFuture<T> inBackground(Supplier<T> work) {
        return CompletableFuture.supplyAsync(work, task -> new Thread(task).start());
    }

    /** Returns the results of work for 0 to count - 1. */
    static <T> List<T> inParallel(int count, IntFunction<T> work) {
        var results = IntStream.range(0, count).mapToObj(n -> inBackground(() -> work.apply(n))).toList();
        return results.stream().map(CompletableFuture::join).toList();
    }

    static ByteSequence bytes(Object text) {
        return ByteSequence.from(text.toString(), StandardCharsets.UTF_8);
    }

    static ByteSequence randomValue(int size) {
        byte[] value = new byte[size];
        new Random().nextBytes(value);
        return ByteSequence.from(value);
    }
}
