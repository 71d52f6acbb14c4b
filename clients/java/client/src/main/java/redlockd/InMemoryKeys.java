package redlockd;

import java.util.ArrayList;
import java.util.List;
import java.util.SortedMap;
import java.util.TreeMap;
import redlock.v1.Lock.AcquireRequest;
import redlock.v1.Lock.LockMode;

/** The keys that a request locks, as docs/lock-types.md specifies them for a proxy. */
final class InMemoryKeys {
  private static final String TREE_PREFIX = "redlockd:tree:";

  private InMemoryKeys() {}

  /** Returns the keys for one slot of a request, each with whether it is locked exclusively. */
  static SortedMap<String, Boolean> of(AcquireRequest request, int slot) {
    SortedMap<String, Boolean> keys = new TreeMap<>();
    for (String name : names(request, slot)) {
      keys.put(name, request.getMode() != LockMode.LOCK_MODE_SHARED);
      for (String ancestor : ancestors(name)) {
        keys.putIfAbsent(request.getSubtree() ? ancestor : TREE_PREFIX + ancestor, false);
      }
      if (request.getSubtree()) {
        keys.put(TREE_PREFIX + name, true);
      }
    }
    return keys;
  }

  /** Returns the lock names for one slot of a request, starting with the request's own name. */
  static List<String> names(AcquireRequest request, int slot) {
    List<String> names = new ArrayList<>(request.getMoreNamesList());
    names.add(0, slot == 0 ? request.getName() : request.getName() + "#" + slot);
    return names;
  }

  /** Returns the lock name to which a key belongs. */
  static String nameOf(String key) {
    return key.startsWith(TREE_PREFIX) ? key.substring(TREE_PREFIX.length()) : key;
  }

  static boolean isPath(String name) {
    return name.startsWith("//") && !name.endsWith("/") && name.indexOf("//", 1) < 0;
  }

  /** Returns the paths above a name. A name that is not a path has none. */
  static List<String> ancestors(String name) {
    List<String> ancestors = new ArrayList<>();
    if (isPath(name)) {
      for (int end = name.indexOf('/', 2); end > 0; end = name.indexOf('/', end + 1)) {
        ancestors.add(name.substring(0, end));
      }
    }
    return ancestors;
  }
}
