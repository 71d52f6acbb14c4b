package redlockd;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static redlockd.Durations.FOREVER;
import static redlockd.Durations.MILLISECOND;

import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeSet;
import java.util.concurrent.ScheduledFuture;
import java.util.function.ToLongFunction;

/**
 * One timer for all leases of a client. Methods run on the event loop.
 *
 * <p>When the regular renewal of one lease is due, the leases that are nearly due join it, so that
 * they share a call and stay together afterwards.
 */
final class RenewalScheduler {
  /** The longest sleep. Timers stop while the host is suspended, but leases still expire. */
  private static final long MAX_TICK_INTERVAL = 500 * MILLISECOND;

  private final EventLoop loop;
  private final Queue ticks = new Queue(entry -> entry.tickAt);
  private final Queue joins = new Queue(entry -> entry.joinAt);
  private long lastId;

  /** The pending call of {@link #tick}, or null. */
  private ScheduledFuture<?> timer;

  /** Whether {@link #tick} is running, which sets the timer once all leases have new times. */
  private boolean isTicking;

  /** The scheduled times of one lease. A time of FOREVER means that nothing is scheduled. */
  final class Entry {
    private final HeldLock lock;
    private final long id = ++lastId;
    private long tickAt = FOREVER;
    private long joinAt = FOREVER;

    private Entry(HeldLock lock) {
      this.lock = lock;
    }

    /** Sets when the lease needs a tick, and from when it joins the renewal of another lease. */
    void set(long newTickAt, long newJoinAt, long now) {
      move(newTickAt, newJoinAt);
      wakeBy(tickAt, now);
    }

    void cancel() {
      move(FOREVER, FOREVER);
    }

    private void move(long newTickAt, long newJoinAt) {
      if (newTickAt != tickAt) {
        ticks.remove(this);
        tickAt = newTickAt;
        ticks.add(this);
      }
      if (newJoinAt != joinAt) {
        joins.remove(this);
        joinAt = newJoinAt;
        joins.add(this);
      }
    }
  }

  /** Entries in the order of one of their times, which must not change while they are queued. */
  private static final class Queue {
    private final ToLongFunction<Entry> time;
    private final TreeSet<Entry> entries;

    Queue(ToLongFunction<Entry> time) {
      this.time = time;
      entries = new TreeSet<>(Comparator.comparingLong(time).thenComparingLong(entry -> entry.id));
    }

    void add(Entry entry) {
      if (time.applyAsLong(entry) < FOREVER) {
        entries.add(entry);
      }
    }

    void remove(Entry entry) {
      if (time.applyAsLong(entry) < FOREVER) {
        entries.remove(entry);
      }
    }

    long earliest() {
      return entries.isEmpty() ? FOREVER : time.applyAsLong(entries.first());
    }

    /** Returns a snapshot of the leases whose time has come, earliest first. */
    List<HeldLock> due(long now) {
      List<HeldLock> due = new ArrayList<>();
      for (Entry entry : entries) {
        if (time.applyAsLong(entry) > now) {
          break;
        }
        due.add(entry.lock);
      }
      return due;
    }
  }

  RenewalScheduler(EventLoop loop) {
    this.loop = loop;
  }

  Entry newEntry(HeldLock lock) {
    return new Entry(lock);
  }

  /** Cancels a timer that no lease needs, because it would keep the event loop's thread alive. */
  void stopIfIdle() {
    if (timer != null && ticks.earliest() >= FOREVER) {
      timer.cancel(false);
      timer = null;
    }
  }

  /** Makes the timer fire no later than the given time. */
  private void wakeBy(long time, long now) {
    if (isTicking || time >= FOREVER) {
      return;
    }
    // Compare delays, because a suspension moves the lease clock but not a running timer.
    long delay = Math.clamp(time - now, 0, MAX_TICK_INTERVAL);
    if (timer != null) {
      if (timer.getDelay(NANOSECONDS) <= delay) {
        return;
      }
      timer.cancel(false);
    }
    timer = loop.schedule(delay, this::tick);
  }

  private void tick() {
    timer = null;
    isTicking = true;
    try {
      long now = LeaseClock.now();
      boolean hasRegularRenewal = false;
      for (HeldLock lock : ticks.due(now)) {
        hasRegularRenewal |= lock.tick(now);
      }
      if (hasRegularRenewal) {
        startRegularRenewals(now);
      }
    } finally {
      isTicking = false;
      wakeBy(ticks.earliest(), LeaseClock.now());
    }
  }

  private void startRegularRenewals(long now) {
    Map<Proxy, List<HeldLock>> byProxy = new HashMap<>();
    for (HeldLock lock : joins.due(now)) {
      Proxy proxy = lock.beginRegularRenewal(now);
      if (proxy != null) {
        byProxy.computeIfAbsent(proxy, _ -> new ArrayList<>()).add(lock);
      }
    }
    byProxy.forEach((proxy, locks) -> RenewalBatch.sendAll(proxy, locks, now));
  }
}
