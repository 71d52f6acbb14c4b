package redlockd;

import java.util.ArrayList;
import java.util.List;
import java.util.function.Supplier;

/**
 * The lanes of one proxy, one for each routing prefix that it has reported. Lanes share neither
 * batches nor limits, so a distant node group does not delay the calls to a near one. Methods run
 * on the event loop.
 */
final class CallLanes {
  private static final int MAX_PREFIXES = 256;

  /** The calls for the lock names with one routing prefix. */
  record Lane(String prefix, CallBatcher acquires, CallBatcher releases) {}

  private final Supplier<CallBatcher> newBatcher;
  private final Lane defaultLane;
  private final List<Lane> prefixLanes = new ArrayList<>();

  CallLanes(Supplier<CallBatcher> newBatcher) {
    this.newBatcher = newBatcher;
    defaultLane = new Lane("", newBatcher.get(), newBatcher.get());
  }

  /** Returns the lane with the longest prefix that matches a lock name. */
  Lane find(String name) {
    // The prefix //eu/ also matches the path //eu itself.
    String routed = name.startsWith("//") ? name + "/" : name;
    Lane best = defaultLane;
    for (Lane lane : prefixLanes) {
      if (lane.prefix().length() > best.prefix().length() && routed.startsWith(lane.prefix())) {
        best = lane;
      }
    }
    return best;
  }

  /** Gives a routing prefix its own lane, unless it has one or there are too many. */
  void add(String prefix) {
    boolean isNew = prefixLanes.stream().map(Lane::prefix).noneMatch(prefix::equals);
    if (isNew && prefixLanes.size() < MAX_PREFIXES) {
      prefixLanes.add(new Lane(prefix, newBatcher.get(), newBatcher.get()));
    }
  }
}
