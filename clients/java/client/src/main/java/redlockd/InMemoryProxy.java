package redlockd;

import static redlockd.Durations.MILLISECOND;
import static redlockd.Durations.nanos;
import static redlockd.Durations.proto;

import com.google.protobuf.Empty;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import redlock.v1.Lock.AcquireRequest;
import redlock.v1.Lock.AcquireResponse;
import redlock.v1.Lock.CheckRequest;
import redlock.v1.Lock.CheckResponse;
import redlock.v1.Lock.Contended;
import redlock.v1.Lock.Free;
import redlock.v1.Lock.GetRequest;
import redlock.v1.Lock.GetResponse;
import redlock.v1.Lock.Granted;
import redlock.v1.Lock.Holder;
import redlock.v1.Lock.LockMode;
import redlock.v1.Lock.Lost;
import redlock.v1.Lock.NotHeld;
import redlock.v1.Lock.ReleaseOutcome;
import redlock.v1.Lock.ReleaseRequest;
import redlock.v1.Lock.ReleaseResponse;
import redlock.v1.Lock.RenewBatchRequest;
import redlock.v1.Lock.RenewBatchResponse;
import redlock.v1.Lock.RenewRequest;
import redlock.v1.Lock.RenewResponse;
import redlock.v1.Lock.Renewed;
import redlock.v1.Lock.StillHeld;

/** The lock table behind {@link InMemoryLocks}. It never queues a request, so waiters poll. */
final class InMemoryProxy implements Transport {
  private static final long POLL_INTERVAL = 10 * MILLISECOND;

  /** A lease, or the minimum hold that a released lease has left. */
  private static final class Entry {
    final AcquireRequest request;
    final List<String> names;
    boolean isShared;
    boolean isReleased;
    long token;
    long expiry;

    Entry(AcquireRequest request, int slot) {
      this.request = request;
      names = new ArrayList<>(request.getMoreNamesList());
      names.add(0, slot == 0 ? request.getName() : request.getName() + "#" + slot);
      isShared = request.getMode() == LockMode.LOCK_MODE_SHARED;
    }

    /** Returns whether this entry prevents {@code other} from locking one of its names. */
    boolean blocks(Entry other, String name) {
      if (isShared && other.isShared) {
        return false;
      }
      // A lock on a path also conflicts with a subtree lock above it.
      return names.stream()
          .anyMatch(
              own ->
                  own.equals(name)
                      || (request.getSubtree() && name.startsWith(own + "/"))
                      || (other.request.getSubtree() && own.startsWith(name + "/")));
    }
  }

  private final Map<String, Entry> entries = new LinkedHashMap<>();
  private long lastToken;
  private boolean isAvailable = true;

  @Override
  @SuppressWarnings("unchecked") // Each request type has one response type.
  public synchronized <Q, R> CompletableFuture<R> call(
      MethodDescriptor<Q, R> method, Q request, long timeout) {
    try {
      return CompletableFuture.completedFuture((R) respond(request));
    } catch (StatusRuntimeException e) {
      return CompletableFuture.failedFuture(e);
    }
  }

  private Object respond(Object request) {
    if (!isAvailable) {
      throw Status.UNAVAILABLE.withDescription("the test simulates an outage").asRuntimeException();
    }
    removeExpired();
    if (request instanceof AcquireRequest acquire) {
      return acquire(acquire);
    } else if (request instanceof RenewRequest renew) {
      return renew(renew);
    } else if (request instanceof RenewBatchRequest batch) {
      return renewBatch(batch);
    } else if (request instanceof ReleaseRequest release) {
      return release(release);
    } else if (request instanceof CheckRequest check) {
      return check(check);
    } else if (request instanceof GetRequest get) {
      return get(get);
    }
    return Empty.getDefaultInstance();
  }

  private void removeExpired() {
    long now = LeaseClock.now();
    entries.values().removeIf(entry -> entry.expiry <= now);
  }

  private AcquireResponse acquire(AcquireRequest request) {
    // A higher attempt replaces the lease of an earlier one.
    entries.values().removeIf(entry -> entry.request.getRequestId().equals(request.getRequestId()));
    Contended contended = null;
    for (int slot = 0; slot < Math.max(1, request.getSlots()); slot++) {
      Entry entry = new Entry(request, slot);
      contended = findConflict(entry);
      if (contended == null) {
        String lockId = UUID.randomUUID().toString();
        entry.token = ++lastToken;
        entry.expiry = LeaseClock.now() + nanos(request.getTtl());
        entries.put(lockId, entry);
        Granted.Builder granted =
            Granted.newBuilder().setLockId(lockId).setFencingToken(entry.token);
        return AcquireResponse.newBuilder()
            .setGranted(granted.setSlot(slot).setValidity(request.getTtl()))
            .build();
      }
    }
    return AcquireResponse.newBuilder().setContended(contended).build();
  }

  /** Returns the first conflict with a wanted lease, or null if there is none. */
  private Contended findConflict(Entry wanted) {
    for (String name : wanted.names) {
      for (Entry entry : entries.values()) {
        if (entry.blocks(wanted, name)) {
          Contended.Builder contended =
              Contended.newBuilder()
                  .setOwner(entry.request.getOwner())
                  .setRetryAfter(proto(POLL_INTERVAL));
          if (entry.isReleased) {
            contended
                .setHoldLeft(proto(entry.expiry - LeaseClock.now()))
                .setReason(entry.request.getReason());
          }
          return contended.setName(wanted.request.getSlots() > 1 ? "" : name).build();
        }
      }
    }
    return null;
  }

  private Optional<Entry> findLease(String lockId) {
    return Optional.ofNullable(entries.get(lockId)).filter(entry -> !entry.isReleased);
  }

  private RenewResponse renew(RenewRequest request) {
    Entry entry = findLease(request.getLockId()).orElse(null);
    if (entry == null) {
      return RenewResponse.newBuilder().setLost(Lost.getDefaultInstance()).build();
    }
    if (request.getDowngrade()
        && (entry.request.getSubtree() || entry.request.getMode() == LockMode.LOCK_MODE_SHARED)) {
      throw Status.FAILED_PRECONDITION
          .withDescription("downgrade requires an exclusive lock without subtree")
          .asRuntimeException();
    }
    entry.isShared |= request.getDowngrade();
    entry.expiry = Math.max(entry.expiry, LeaseClock.now() + nanos(request.getTtl()));
    return RenewResponse.newBuilder()
        .setRenewed(Renewed.newBuilder().setValidity(request.getTtl()))
        .build();
  }

  private RenewBatchResponse renewBatch(RenewBatchRequest request) {
    RenewBatchResponse.Builder batch = RenewBatchResponse.newBuilder();
    for (RenewRequest renewal : request.getRenewalsList()) {
      RenewResponse response = renew(renewal);
      if (response.hasRenewed()) {
        batch.addResultsBuilder().setRenewed(response.getRenewed());
      } else {
        batch.addResultsBuilder().setLost(response.getLost());
      }
    }
    return batch.build();
  }

  private ReleaseResponse release(ReleaseRequest request) {
    Optional<Entry> lease = findLease(request.getLockId());
    lease.ifPresent(
        entry -> {
          entry.isReleased = true;
          entry.expiry = Math.min(entry.expiry, LeaseClock.now() + nanos(request.getKeepFor()));
        });
    return ReleaseResponse.newBuilder()
        .setOutcome(
            lease.isPresent()
                ? ReleaseOutcome.RELEASE_OUTCOME_RELEASED
                : ReleaseOutcome.RELEASE_OUTCOME_NOT_HELD)
        .build();
  }

  private CheckResponse check(CheckRequest request) {
    CheckResponse.Builder response =
        CheckResponse.newBuilder().setNotHeld(NotHeld.getDefaultInstance());
    findLease(request.getLockId())
        .ifPresent(
            entry ->
                response.setHeld(
                    StillHeld.newBuilder()
                        .setName(entry.request.getName())
                        .setFencingToken(entry.token)));
    return response.build();
  }

  private GetResponse get(GetRequest request) {
    GetResponse.Builder response = GetResponse.newBuilder().setFree(Free.getDefaultInstance());
    for (Entry entry : entries.values()) {
      if (entry.names.contains(request.getName())) {
        response.setHeld(Holder.newBuilder().setOwner(entry.request.getOwner()));
      }
    }
    return response.build();
  }

  private static Entry exclusive(String name, String owner) {
    return new Entry(AcquireRequest.newBuilder().setName(name).setOwner(owner).build(), 0);
  }

  synchronized void hold(String name, String owner) {
    Entry entry = exclusive(name, owner);
    entry.expiry = Durations.FOREVER;
    entries.put(UUID.randomUUID().toString(), entry);
  }

  /** Removes all entries that cover a name or one of its slots, and returns their lock IDs. */
  synchronized List<String> remove(String name) {
    Entry probe = exclusive(name, "");
    List<String> lockIds = new ArrayList<>();
    entries.forEach(
        (lockId, entry) -> {
          if (entry.blocks(probe, name) || entry.request.getName().equals(name)) {
            lockIds.add(lockId);
          }
        });
    lockIds.forEach(entries::remove);
    return lockIds;
  }

  synchronized boolean isLocked(String name) {
    removeExpired();
    return findConflict(exclusive(name, "")) != null;
  }

  synchronized void setAvailable(boolean value) {
    isAvailable = value;
  }
}
