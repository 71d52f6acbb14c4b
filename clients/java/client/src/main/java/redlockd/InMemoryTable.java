package redlockd;

import static redlockd.Durations.FOREVER;
import static redlockd.Durations.nanos;
import static redlockd.Durations.proto;

import io.grpc.Status;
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
import redlock.v1.Lock.NoToken;
import redlock.v1.Lock.NotHeld;
import redlock.v1.Lock.ReleaseOutcome;
import redlock.v1.Lock.ReleaseRequest;
import redlock.v1.Lock.ReleaseResponse;
import redlock.v1.Lock.RenewRequest;
import redlock.v1.Lock.RenewResponse;
import redlock.v1.Lock.Renewed;
import redlock.v1.Lock.StillHeld;
import redlock.v1.Operator.RevokeRequest;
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
    private final String leaseId;

    /** The fencing token, or 0 if there is none. */
    private final long token;

    private boolean isRevoked;

    private Entry(AcquireRequest request, int slot, long number, boolean hasToken) {
      this.request = request;
      this.slot = slot;
      leaseId = "%016x".formatted(number);
      token = hasToken ? number : 0;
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
          Granted.newBuilder().setLockId(lockId).setSlot(slot).setValidity(request.getTtl());
      if (token == 0) {
        granted.setNoToken(NoToken.getDefaultInstance());
      } else {
        granted.setFencingToken(token);
      }
      return request.hasHoldFor() ? granted.setHoldFor(request.getHoldFor()) : granted;
    }
  }

  private final Map<String, Entry> entries = new LinkedHashMap<>();
  private final long maxTtl;
  private long grants;

  boolean isCounterAvailable = true;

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
    Entry entry = new Entry(request, slot, ++grants, isCounterAvailable);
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

  void discard(Entry entry) {
    entries.remove(entry.lockId);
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
    if (entry.isRevoked) {
      Lost.Builder lost =
          Lost.newBuilder().setRevoked(true).setValidity(proto(entry.expiry - LeaseClock.now()));
      return RenewResponse.newBuilder().setLost(lost).build();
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
    if (entry == null || entry.isRevoked) {
      return CheckResponse.newBuilder().setNotHeld(NotHeld.getDefaultInstance()).build();
    }
    StillHeld.Builder held = StillHeld.newBuilder().setName(entry.names.get(0));
    if (entry.token == 0) {
      held.setNoToken(NoToken.getDefaultInstance());
    } else {
      held.setFencingToken(entry.token);
    }
    return CheckResponse.newBuilder().setHeld(held).build();
  }

  GetResponse get(String name) {
    InMemoryLimits.checkName(name);
    GetResponse.Builder response = GetResponse.newBuilder().setFree(Free.getDefaultInstance());
    blocker(name, true)
        .ifPresent(
            entry -> response.setHeld(Holder.newBuilder().setOwner(entry.request.getOwner())));
    return response.build();
  }

  RevokeResponse revoke(RevokeRequest request) {
    InMemoryLimits.checkName(request.getName());
    List<Entry> holders =
        entries.values().stream().filter(held -> held.keys.containsKey(request.getName())).toList();
    if (holders.isEmpty()) {
      return RevokeResponse.newBuilder().setFree(Free.getDefaultInstance()).build();
    }

    String only = request.getIfLease();
    List<Entry> revoked =
        holders.stream().filter(held -> only.isEmpty() || only.equals(held.leaseId)).toList();
    if (revoked.isEmpty()) {
      throw Status.FAILED_PRECONDITION
          .withDescription("another lease holds the lock")
          .asRuntimeException();
    }

    revoked.forEach(entry -> entry.isRevoked = true);
    RevokeResponse.Builder response = RevokeResponse.newBuilder();
    revoked.stream().skip(1).forEach(entry -> response.addOthersBuilder().setLease(entry.leaseId));
    if (request.getNow()) {
      entries.values().removeAll(revoked);
      response.getDeletedBuilder().setLease(revoked.get(0).leaseId);
    } else {
      response.getEndingBuilder().setLease(revoked.get(0).leaseId);
    }
    return response.build();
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
