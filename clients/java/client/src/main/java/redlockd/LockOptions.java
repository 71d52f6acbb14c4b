package redlockd;

import static redlockd.Durations.MILLISECOND;
import static redlockd.Durations.SECOND;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.function.Consumer;
import java.util.stream.Stream;

/**
 * Immutable options for acquiring a lock. Each method returns a changed copy, and throws {@link
 * InvalidException} for a value that is out of range.
 */
public final class LockOptions implements Cloneable {
  /** A value for {@link #waitFor} that waits until the call is interrupted or cancelled. */
  public static final Duration FOREVER = Duration.ofNanos(Durations.FOREVER);

  private static final long MAX_DEFAULT_NOTICE = 500 * MILLISECOND;
  private static final int MAX_SLOTS = 1000;

  // Durations are in nanoseconds. The fields do not change after the copy has been returned.
  long ttl = 10 * SECOND;
  long waitFor;
  long atMostEvery;
  long atMostFor = Durations.FOREVER;
  String owner = "";
  String reason = "";
  List<String> and = List.of();
  int slots = 1;
  boolean shared;
  boolean subtree;
  boolean reentrant;
  boolean interruptOnLoss;
  boolean holdUntilReleased;
  boolean repeat;
  boolean bestEffortToken;
  private long notice = -1;

  private LockOptions() {}

  /** Returns the options for an exclusive lock with a TTL of 10 s and no wait. */
  public static LockOptions defaults() {
    return new LockOptions();
  }

  /** Sets how long the lease lasts without a renewal. The default is 10 s. */
  public LockOptions ttl(Duration value) {
    return with(copy -> copy.ttl = checkDuration("ttl", value, 10));
  }

  /** Sets how long to wait if the lock is held. The default is zero. */
  public LockOptions waitFor(Duration value) {
    return with(copy -> copy.waitFor = checkDuration("waitFor", value, 0));
  }

  /**
   * Keeps the lock unavailable for this long after the grant, even if it is released earlier,
   * unless the work failed ({@link Lease#releaseAtOnce}). The default is zero.
   */
  public LockOptions atMostEvery(Duration value) {
    return with(copy -> copy.atMostEvery = checkDuration("atMostEvery", value, 0));
  }

  /**
   * Releases the lock this long after the grant, even if the work is still running. The loss signal
   * fires {@link #notice} earlier, but not in the first half. The default is no limit.
   */
  public LockOptions atMostFor(Duration value) {
    return with(copy -> copy.atMostFor = checkDuration("atMostFor", value, 1));
  }

  /**
   * Keeps the lock until it is released or reaches {@link #atMostFor}, which must be set. Use it
   * for work that cannot be stopped. The default is false.
   *
   * <p>The nodes store the lock for all of that time, so it outlasts a pause, an outage and {@link
   * LockClient#close}. It also outlasts a crash. The maximum is the proxy's {@code
   * limits.max_hold}.
   */
  public LockOptions holdUntilReleased(boolean value) {
    return with(copy -> copy.holdUntilReleased = value);
  }

  /**
   * Sets how long before its end a lease is reported as lost, capped at half the TTL. The default
   * is 5 % of the TTL, at most 500 ms.
   */
  public LockOptions notice(Duration value) {
    return with(copy -> copy.notice = checkDuration("notice", value, 0));
  }

  /** Sets the label that identifies the holder to other clients. The default is the client's. */
  public LockOptions owner(String value) {
    return with(copy -> copy.owner = checkOwner(value));
  }

  /** Sets a description of the work, shown to clients that inspect the lock. */
  public LockOptions reason(String value) {
    return with(copy -> copy.reason = checkText("reason", value, 0, 256));
  }

  /** Sets additional names to lock atomically, as one lease with one fencing token. */
  public LockOptions and(String... names) {
    return with(
        copy -> copy.and = Arrays.stream(names).map(name -> checkName("and", name)).toList());
  }

  /** Sets the number of clients that may hold the name at once. The default is 1. */
  public LockOptions slots(int value) {
    require(value >= 1 && value <= MAX_SLOTS, "slots is " + value + "; use 1 to " + MAX_SLOTS);
    return with(copy -> copy.slots = value);
  }

  /** Selects a shared (read) lock, which excludes only exclusive holders. */
  public LockOptions shared(boolean value) {
    return with(copy -> copy.shared = value);
  }

  /** Also locks every name below the given one, which must start with two slashes. */
  public LockOptions subtree(boolean value) {
    return with(copy -> copy.subtree = value);
  }

  /**
   * Lets a thread acquire a lock that it already holds. Both calls must set this option. The first
   * call's durations apply, and the lock is released when all of the leases are closed.
   */
  public LockOptions reentrant(boolean value) {
    return with(copy -> copy.reentrant = value);
  }

  /** Interrupts the thread that acquired the lock if the lease is lost before it is released. */
  public LockOptions interruptOnLoss(boolean value) {
    return with(copy -> copy.interruptOnLoss = value);
  }

  /** Makes {@link LockClient#lead} compete again after its work has returned normally. */
  public LockOptions repeat(boolean value) {
    return with(copy -> copy.repeat = value);
  }

  /**
   * Accepts a lock without a fencing token while none can be issued, as during an outage of the
   * counter server. See {@link Lease#hasToken}. Such a holder never fences its predecessor, so do
   * not set this for a name whose other holders rely on their tokens. The default is false.
   */
  public LockOptions bestEffortToken(boolean value) {
    return with(copy -> copy.bestEffortToken = value);
  }

  /** Returns the duration that {@link #waitFor} has set. */
  public Duration waitTimeout() {
    return Duration.ofNanos(waitFor);
  }

  /** Returns the duration that {@link #atMostFor} has set, or {@link #FOREVER}. */
  public Duration holdTimeout() {
    return Duration.ofNanos(atMostFor);
  }

  private LockOptions with(Consumer<LockOptions> change) {
    try {
      LockOptions copy = (LockOptions) clone();
      change.accept(copy);
      return copy;
    } catch (CloneNotSupportedException e) {
      throw new AssertionError(e);
    }
  }

  long effectiveNotice() {
    return Math.min(ttl / 2, notice < 0 ? Math.min(MAX_DEFAULT_NOTICE, ttl / 20) : notice);
  }

  /** Returns how long the nodes must store the lock without a renewal, or 0 for just the TTL. */
  long storedFor() {
    return holdUntilReleased ? Math.max(atMostEvery, atMostFor) : atMostEvery;
  }

  boolean isSingleExclusive() {
    return !shared && !subtree && and.isEmpty();
  }

  /** Checks the name and the combination of the options. The proxy checks its own limits. */
  void validate(String name) {
    String remedy =
        " requires an exclusive lock on one name; omit shared, subtree and the names in and()";
    require(slots == 1 || isSingleExclusive(), "slots" + remedy);
    require(atMostEvery == 0 || isSingleExclusive(), "atMostEvery" + remedy);
    require(atMostEvery == 0 || slots == 1, "atMostEvery cannot be combined with slots; omit one");
    if (holdUntilReleased) {
      require(isSingleExclusive(), "holdUntilReleased" + remedy);
      require(slots == 1, "holdUntilReleased cannot be combined with slots; omit one");
      require(atMostFor < Durations.FOREVER, "holdUntilReleased needs a limit; set atMostFor");
    }
    require(!shared || !subtree, "subtree cannot be combined with shared; omit one");
    List<String> names = Stream.concat(Stream.of(checkName("name", name)), and.stream()).toList();
    require(
        names.stream().distinct().count() == names.size(),
        "and: one of the names appears twice; list each name once");
    require(
        !subtree || names.stream().allMatch(path -> path.startsWith("//")),
        "subtree requires each name to start with //, such as //warehouse/eu");
  }

  static String checkName(String option, String name) {
    return checkText(option, name, 1, 512);
  }

  static String checkOwner(String owner) {
    require(!checkText("owner", owner, 0, 128).contains(";"), "owner contains ';'; remove it");
    return owner;
  }

  private static String checkText(String option, String text, int minBytes, int maxBytes) {
    require(text != null, option + " is null; pass a string");
    // Encoding would replace an unpaired surrogate, so that two different names became equal.
    require(
        text.codePoints()
            .noneMatch(
                c -> Character.isISOControl(c) || Character.getType(c) == Character.SURROGATE),
        option + " contains a control character or an unpaired surrogate; remove it");
    int size = text.getBytes(StandardCharsets.UTF_8).length;
    require(
        size >= minBytes && size <= maxBytes,
        option + " has " + size + " bytes; use " + minBytes + " to " + maxBytes);
    return text;
  }

  static long checkDuration(String option, Duration value, long minMillis) {
    require(
        value != null && value.compareTo(Duration.ofMillis(minMillis)) >= 0,
        option + " is " + value + "; use a duration of at least " + minMillis + " ms");
    return Durations.nanos(value);
  }

  static void require(boolean condition, String message) {
    if (!condition) {
      throw new InvalidException(message);
    }
  }
}
