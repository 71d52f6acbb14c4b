package redlockd;

import static redlockd.Durations.FOREVER;
import static redlockd.Durations.MILLISECOND;
import static redlockd.Durations.nanos;
import static redlockd.Durations.proto;

import io.grpc.Status;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import redlock.v1.Lock.AcquireRequest;
import redlock.v1.Lock.AcquireResponse;
import redlock.v1.Lock.Contended;
import redlock.v1.Lock.TokenRequirement;
import redlockd.InMemoryTable.Entry;
import redlockd.Transport.NotSentException;

/** The wait queue of the test double. {@link InMemoryProxy} serializes the calls. */
final class InMemoryQueue {
  /**
   * The retry hint for a key that a waiter blocks, or that {@link InMemoryLocks#hold} has locked.
   */
  private static final long DEFAULT_RETRY_DELAY = 10 * MILLISECOND;

  private static final Status NO_TOKEN =
      Status.UNAVAILABLE.withDescription(
          "the test simulates an outage of the counter server. Use TOKEN_REQUIREMENT_BEST_EFFORT if"
              + " a lock without a token is acceptable");

  /** An Acquire call. It has left the queue if its response is done, such as by a cancellation. */
  private record Waiter(
      AcquireRequest request, long receivedAt, CompletableFuture<AcquireResponse> response) {
    long arrival() {
      return receivedAt - nanos(request.getWaited());
    }

    long deadline() {
      return receivedAt + nanos(request.getWait());
    }

    void grant(Entry entry, long now) {
      // Round down, because the client adds this time to the lease's validity.
      long servedFor = (now - receivedAt) / MILLISECOND * MILLISECOND;
      response.complete(
          AcquireResponse.newBuilder()
              .setGranted(entry.granted().setServedFor(proto(servedFor)))
              .build());
    }
  }

  /**
   * The first unavailable key of a request, and its holder, which is null if a waiter blocks it.
   */
  private record Conflict(String key, Entry holder) {
    long expiry() {
      return holder == null ? FOREVER : holder.expiry;
    }
  }

  private final InMemoryTable table;
  private final List<Waiter> waiters = new ArrayList<>();

  InMemoryQueue(InMemoryTable table) {
    this.table = table;
  }

  /** Queues a request in place of its earlier attempts. {@link #serve} must be called next. */
  CompletableFuture<AcquireResponse> add(AcquireRequest request) {
    for (Waiter earlier : waiters) {
      if (earlier.request.getRequestId().equals(request.getRequestId())) {
        earlier.response.completeExceptionally(Status.DEADLINE_EXCEEDED.asRuntimeException());
      }
    }
    Waiter waiter = new Waiter(request, LeaseClock.now(), new CompletableFuture<>());
    Optional<Entry> replacement = table.replace(request);
    if (replacement.isPresent()) {
      grant(waiter, replacement.get(), waiter.receivedAt);
    } else if (request.getAbandon()) {
      waiter.response.complete(
          AcquireResponse.newBuilder().setContended(Contended.getDefaultInstance()).build());
    } else {
      waiters.add(waiter);
      waiters.sort(Comparator.comparingLong(Waiter::arrival));
    }
    return waiter.response;
  }

  /** Grants a new entry, or releases it like a proxy if its required token is missing. */
  private void grant(Waiter waiter, Entry entry, long now) {
    boolean requiresToken =
        waiter.request.getToken() != TokenRequirement.TOKEN_REQUIREMENT_BEST_EFFORT;
    if (requiresToken && !table.isCounterAvailable) {
      table.discard(entry);
      waiter.response.completeExceptionally(new NotSentException(NO_TOKEN));
    } else {
      waiter.grant(entry, now);
    }
  }

  void failAll(RuntimeException error) {
    waiters.forEach(waiter -> waiter.response.completeExceptionally(error));
  }

  int size() {
    return (int) waiters.stream().filter(waiter -> !waiter.response.isDone()).count();
  }

  /**
   * Grants locks in order of arrival, and refuses the requests whose wait has ended.
   *
   * @return the time at which to call this method again, or FOREVER
   */
  long serve() {
    Map<String, Boolean> reserved = new HashMap<>();
    for (Waiter waiter : waiters) {
      if (!waiter.response.isDone()) {
        serve(waiter, reserved);
      }
    }
    waiters.removeIf(waiter -> waiter.response.isDone());
    long deadline = waiters.stream().mapToLong(Waiter::deadline).min().orElse(FOREVER);
    return waiters.isEmpty() ? FOREVER : Math.min(deadline, table.nextExpiry());
  }

  private void serve(Waiter waiter, Map<String, Boolean> reserved) {
    AcquireRequest request = waiter.request;
    long now = LeaseClock.now();
    List<Conflict> conflicts = new ArrayList<>();
    for (int slot = 0; slot < Math.max(1, request.getSlots()); slot++) {
      Conflict conflict = findConflict(InMemoryKeys.of(request, slot), reserved);
      if (conflict == null) {
        grant(waiter, table.add(request, slot), now);
        return;
      }
      conflicts.add(conflict);
    }
    if (now >= waiter.deadline()) {
      Conflict soonest = conflicts.stream().min(Comparator.comparingLong(Conflict::expiry)).get();
      waiter.response.complete(
          AcquireResponse.newBuilder().setContended(describe(request, soonest, now)).build());
      return;
    }
    // As at a proxy, a waiter keeps later requests from its keys up to the one that it waits for.
    InMemoryKeys.of(request, 0)
        .forEach(
            (key, isExclusive) -> {
              if (key.compareTo(conflicts.get(0).key) <= 0) {
                reserved.merge(key, isExclusive, Boolean::logicalOr);
              }
            });
  }

  /** Returns the first conflict, or null if all keys are available. */
  private Conflict findConflict(Map<String, Boolean> keys, Map<String, Boolean> reserved) {
    for (String key : keys.keySet()) {
      boolean isExclusive = keys.get(key);
      Entry holder = table.blocker(key, isExclusive).orElse(null);
      if (holder != null || (reserved.containsKey(key) && (isExclusive || reserved.get(key)))) {
        return new Conflict(key, holder);
      }
    }
    return null;
  }

  private static Contended.Builder describe(AcquireRequest request, Conflict conflict, long now) {
    long left = conflict.expiry() >= FOREVER ? DEFAULT_RETRY_DELAY : conflict.expiry() - now;
    Contended.Builder contended = Contended.newBuilder().setRetryAfter(proto(left));
    if (!conflict.key.startsWith(request.getName() + "#") || request.getSlots() <= 1) {
      contended.setName(InMemoryKeys.nameOf(conflict.key));
    }
    Entry holder = conflict.holder;
    if (holder != null) {
      contended.setOwner(holder.request.getOwner());
      if (holder.isReleased || holder.request.hasHoldFor()) {
        contended.setHoldLeft(proto(left)).setReason(holder.request.getReason());
      }
    }
    return contended;
  }
}
