package redlockd;

import java.net.InetAddress;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicReference;

/**
 * The cluster IDs that the client expects at one host name, which keep an outdated address from
 * leading it to another installation.
 *
 * <p>Any lookup may return an outdated address from the JVM's cache. The client therefore adopts
 * the IDs of a proxy that refuses it only if the JVM has resolved the name again since then, and
 * still lists that proxy.
 */
final class ClusterGuard {
  /** A proxy that has refused a request because it has other cluster IDs. */
  private static final class Refusal {
    final String clusterIds;

    /**
     * The first address of the first lookup after the refusal, or null until then. The JVM returns
     * the same object until its cache entry expires, whatever the cache's settings.
     */
    InetAddress cached;

    Refusal(String clusterIds) {
      this.clusterIds = clusterIds;
    }
  }

  /** The IDs that all proxies of the client share. They are null until the first response. */
  private final AtomicReference<String> clusterIds;

  private final Map<InetAddress, Refusal> refusals = new HashMap<>();

  ClusterGuard(AtomicReference<String> clusterIds) {
    this.clusterIds = clusterIds;
  }

  /** Returns whether any proxy has served a request of the client. */
  boolean hasResponse() {
    return clusterIds.get() != null;
  }

  /** Returns the IDs that a request must name, or an empty string if none are known. */
  String expectedIds() {
    return hasResponse() ? clusterIds.get() : "";
  }

  /** Records a response other than a refusal, whose IDs may be empty. */
  synchronized void onServed(String ids) {
    refusals.clear();
    if (ids.isEmpty()) {
      clusterIds.compareAndSet(null, ids);
    } else {
      clusterIds.set(ids);
    }
  }

  synchronized void onRefused(InetAddress proxy, String ids) {
    Refusal earlier = refusals.get(proxy);
    if (earlier == null || !earlier.clusterIds.equals(ids)) {
      refusals.put(proxy, new Refusal(ids));
    }
  }

  /** Adopts the IDs of a proxy that has refused a request, if this answer confirms its address. */
  synchronized void onAnswer(List<InetAddress> answer) {
    refusals.keySet().retainAll(answer);
    for (Refusal refusal : refusals.values()) {
      if (refusal.cached == null) {
        refusal.cached = answer.get(0);
      } else if (refusal.cached != answer.get(0)) {
        clusterIds.set(refusal.clusterIds);
        refusals.clear();
        return;
      }
    }
  }
}
