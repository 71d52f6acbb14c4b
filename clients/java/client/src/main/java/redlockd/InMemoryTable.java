package redlockd;

import static redlockd.Durations.FOREVER;
import static redlockd.Durations.nanos;
import static redlockd.Durations.proto;

import java.util.Comparator;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;
import redlock.v1.Lock.AcquireRequest;
import redlock.v1.Lock.CheckResponse;
import redlock.v1.Lock.Free;
import redlock.v1.Lock.GetResponse;
import redlock.v1.Lock.Granted;
import redlock.v1.Lock.Holder;
import redlock.v1.Lock.LockMode;
import redlock.v1.Lock.Lost;
import redlock.v1.Lock.NotHeld;
import redlock.v1.Lock.ReleaseOutcome;
import redlock.v1.Lock.ReleaseRequest;
import redlock.v1.Lock.ReleaseResponse;
import redlock.v1.Lock.RenewRequest;
import redlock.v1.Lock.RenewResponse;
import redlock.v1.Lock.Renewed;
import redlock.v1.Lock.StillHeld;
import redlock.v1.Operator.Deleted;
import redlock.v1.Operator.RevokeResponse;

/** The leases and holds of the test double. {@link InMemoryProxy} serializes the calls. */
final class InMemoryTable {
  private static final String LOCK_ID_PREFIX = "memory_";

  /** A lease, or the hold that a released lease has left. */
  static final class Entry {
    final AcquireRequest request;
    long expiry;
    boolean isReleased;

    private final String lockId = LOCK_ID_PREFIX + UUID.randomUUID();
    private final List<String> names;
    private final Map<String, Boolean> keys;
    private final int slot;
    private final long token;

    private Entry(AcquireRequest request, int slot, long token) {
      this.request = request;
      this.slot = slot;
      this.token = token;
      names = InMemoryKeys.names(request, slot);
      keys = InMemoryKeys.of(request, slot);
    }

    private boolean covers(String name) {
      return names.contains(name)
          || (request.getSubtree()
              && InMemoryKeys.ancestors(name).stream().anyMatch(names::contains));
    }

    /** Returns the response that grants this lease, without its {@code served_for}. */
    Granted.Builder granted() {
      Granted.Builder granted =
          Granted.newBuilder()
              .setLockId(lockId)
              .setFencingToken(token)
              .setSlot(slot)
              .setValidity(request.getTtl());
      return request.hasHoldFor() ? granted.setHoldFor(request.getHoldFor()) : granted;
    }
  }

  private final Map<String, Entry> entries = new LinkedHashMap<>();
  private final long maxTtl;
  private long lastToken;

  InMemoryTable(long maxTtl) {
    this.maxTtl = maxTtl;
  }

  void removeExpired() {
    long now = LeaseClock.now();
    entries.values().removeIf(entry -> entry.expiry <= now);
  }

  long nextExpiry() {
    return entries.values().stream().mapToLong(entry -> entry.expiry).min().orElse(FOREVER);
  }

  /** Returns the entry that ends last among those that prevent locking a key in the given mode. */
  Optional<Entry> blocker(String key, boolean isExclusive) {
    return entries.values().stream()
        .filter(entry -> entry.keys.containsKey(key) && (isExclusive || entry.keys.get(key)))
        .max(Comparator.comparingLong(entry -> entry.expiry));
  }

  Entry add(AcquireRequest request, int slot) {
    Entry entry = new Entry(request, slot, ++lastToken);
    entry.expiry =
        LeaseClock.now() + Math.max(nanos(request.getTtl()), nanos(request.getHoldFor()));
    entries.put(entry.lockId, entry);
    return entry;
  }

  /** Replaces the lease of an earlier attempt of the request, if there is one. */
  Optional<Entry> replace(AcquireRequest request) {
    Optional<Entry> earlier =
        entries.values().stream()
            .filter(
                entry ->
                    !entry.isReleased
                        && entry.request.getRequestId().equals(request.getRequestId()))
            .findAny();
    return earlier.map(entry -> add(request, entries.remove(entry.lockId).slot));
  }

  /** Adds an exclusive lease that never expires. */
  void hold(String name, String owner) {
    add(AcquireRequest.newBuilder().setName(name).setOwner(owner).build(), 0).expiry = FOREVER;
  }

  /** Returns the lease with a lock ID, or null if it has ended. */
  private Entry lease(String lockId) {
    InMemoryLimits.require(
        lockId.startsWith(LOCK_ID_PREFIX),
        "lock_id",
        "the value is not a lock ID; pass the result of detach");
    Entry entry = entries.get(lockId);
    return entry == null || entry.isReleased ? null : entry;
  }

  RenewResponse renew(RenewRequest request) {
    Entry entry = lease(request.getLockId());
    if (entry == null) {
      return RenewResponse.newBuilder().setLost(Lost.getDefaultInstance()).build();
    }
    if (request.getDowngrade()) {
      InMemoryLimits.require(
          !entry.request.getSubtree() && entry.request.getMode() != LockMode.LOCK_MODE_SHARED,
          "downgrade",
          "the lock is shared or has a subtree; downgrade only other locks");
      entry.keys.replaceAll((key, isExclusive) -> false);
    }
    long ttl = Math.min(nanos(request.getTtl()), maxTtl);
    entry.expiry = Math.max(entry.expiry, LeaseClock.now() + ttl);
    return RenewResponse.newBuilder()
        .setRenewed(Renewed.newBuilder().setValidity(proto(ttl)))
        .build();
  }

  ReleaseResponse release(ReleaseRequest request) {
    Entry entry = lease(request.getLockId());
    if (entry == null) {
      return ReleaseResponse.newBuilder()
          .setOutcome(ReleaseOutcome.RELEASE_OUTCOME_NOT_HELD)
          .build();
    }
    entry.isReleased = true;
    entry.expiry = Math.min(entry.expiry, LeaseClock.now() + nanos(request.getKeepFor()));
    // A hold blocks only its own name, and not a subtree lock above it.
    entry.keys.keySet().retainAll(entry.names);
    return ReleaseResponse.newBuilder().setOutcome(ReleaseOutcome.RELEASE_OUTCOME_RELEASED).build();
  }

  CheckResponse check(String lockId) {
    Entry entry = lease(lockId);
    if (entry == null) {
      return CheckResponse.newBuilder().setNotHeld(NotHeld.getDefaultInstance()).build();
    }
    return CheckResponse.newBuilder()
        .setHeld(StillHeld.newBuilder().setName(entry.names.get(0)).setFencingToken(entry.token))
        .build();
  }

  GetResponse get(String name) {
    InMemoryLimits.checkName(name);
    GetResponse.Builder response = GetResponse.newBuilder().setFree(Free.getDefaultInstance());
    blocker(name, true)
        .ifPresent(
            entry -> response.setHeld(Holder.newBuilder().setOwner(entry.request.getOwner())));
    return response.build();
  }

  RevokeResponse revoke(String name) {
    InMemoryLimits.checkName(name);
    return entries.values().removeIf(entry -> entry.keys.containsKey(name))
        ? RevokeResponse.newBuilder().setDeleted(Deleted.getDefaultInstance()).build()
        : RevokeResponse.newBuilder().setFree(Free.getDefaultInstance()).build();
  }

  /** Removes all entries that cover a name or one of its slots, and returns their lock IDs. */
  List<String> remove(String name) {
    List<String> lockIds =
        entries.values().stream()
            .filter(entry -> entry.covers(name) || entry.request.getName().equals(name))
            .map(entry -> entry.lockId)
            .toList();
    lockIds.forEach(entries::remove);
    return lockIds;
  }

  boolean covers(String name) {
    return entries.values().stream().anyMatch(entry -> entry.covers(name));
  }
}
