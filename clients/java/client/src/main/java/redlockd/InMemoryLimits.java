package redlockd;

import static redlockd.Durations.MILLISECOND;
import static redlockd.Durations.nanos;

import com.google.protobuf.Any;
import com.google.rpc.BadRequest;
import com.google.rpc.Code;
import com.google.rpc.Status;
import io.grpc.protobuf.StatusProto;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Set;
import redlock.v1.Lock.AcquireRequest;

/**
 * The limits of a proxy that {@link LockOptions} does not check. A violation throws the gRPC error
 * that a proxy would send.
 *
 * @param maxTtl the proxy's {@code limits.max_ttl} in nanoseconds
 */
record InMemoryLimits(long maxTtl) {
  static final Duration DEFAULT_MAX_TTL = Duration.ofMinutes(5);

  private static final long MIN_HOLD = 10 * MILLISECOND;
  private static final Duration MAX_HOLD = Duration.ofDays(35);
  private static final int MAX_NAMES = 64;
  private static final int MAX_KEYS = 256;
  private static final int MAX_KEY_BYTES = 16 * 1024;
  private static final int MAX_SEMAPHORE_NAME_BYTES = 508;

  void check(AcquireRequest request) {
    long ttl = nanos(request.getTtl());
    require(
        ttl <= maxTtl,
        "ttl",
        Duration.ofNanos(ttl)
            + " is above the maximum of "
            + Duration.ofNanos(maxTtl)
            + "; lower it, or pass your limits.max_ttl to InMemoryLocks");
    long hold = nanos(request.getHoldFor());
    require(
        !request.hasHoldFor() || (hold >= MIN_HOLD && hold <= nanos(MAX_HOLD)),
        "hold_for",
        Duration.ofNanos(hold) + " is out of range; use 10 ms to 35 days (limits.max_hold)");
    require(
        request.getMoreNamesCount() < MAX_NAMES,
        "more_names",
        "the request has too many names; use at most " + MAX_NAMES);
    require(
        request.getSlots() <= 1 || size(request.getName()) <= MAX_SEMAPHORE_NAME_BYTES,
        "name",
        "a semaphore's name is too long; use at most " + MAX_SEMAPHORE_NAME_BYTES + " bytes");
    for (String name : InMemoryKeys.names(request, 0)) {
      checkName(name);
      require(
          !request.getSubtree() || InMemoryKeys.isPath(name),
          "name",
          name + " is not a path, which subtree requires; remove its empty components");
    }
    Set<String> keys = InMemoryKeys.of(request, 0).keySet();
    require(
        keys.size() <= MAX_KEYS
            && keys.stream().mapToInt(InMemoryLimits::size).sum() <= MAX_KEY_BYTES,
        "name",
        "the names and their parent paths exceed 256 locks or 16 KiB; use fewer or shorter names");
  }

  static void checkName(String name) {
    require(
        !name.startsWith("redlockd:"),
        "name",
        name + " has the reserved prefix redlockd:; use another name");
  }

  static void require(boolean condition, String field, String problem) {
    if (!condition) {
      BadRequest.Builder detail = BadRequest.newBuilder();
      detail.addFieldViolationsBuilder().setField(field);
      throw StatusProto.toStatusRuntimeException(
          Status.newBuilder()
              .setCode(Code.INVALID_ARGUMENT_VALUE)
              .setMessage(field + ": " + problem)
              .addDetails(Any.pack(detail.build()))
              .build());
    }
  }

  private static int size(String text) {
    return text.getBytes(StandardCharsets.UTF_8).length;
  }
}
