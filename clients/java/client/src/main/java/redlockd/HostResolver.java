package redlockd;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static redlockd.Durations.MILLISECOND;

import io.grpc.EquivalentAddressGroup;
import io.grpc.NameResolver;
import io.grpc.ProxyDetector;
import io.grpc.Status;
import io.grpc.StatusOr;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.SocketAddress;
import java.net.URI;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;

/**
 * The DNS lookups for all channels to one proxy. It remembers the last answer, so that leases
 * survive DNS outages.
 */
final class HostResolver extends NameResolver.Factory {
  /** How long a connection waits for DNS before it uses the last answer. */
  private static final long REFRESH_TIMEOUT = 100 * MILLISECOND;

  /** A blocking DNS lookup. */
  interface Dns {
    InetAddress[] lookUp(String host) throws IOException;
  }

  final ClusterGuard cluster;

  private final Dns dns;

  /** The resolvers of all the client's proxies. */
  private final List<HostResolver> all;

  /** The proxy's unresolved address. It is null until a channel exists, and for a Unix socket. */
  private InetSocketAddress target;

  private ProxyDetector httpProxies;

  /** The latest lookup, or null. The JVM runs only one at a time for each host. */
  private CompletableFuture<List<EquivalentAddressGroup>> lookup;

  private volatile List<EquivalentAddressGroup> lastAnswer;

  /** The answer that a channel has received last, or null. */
  private volatile List<EquivalentAddressGroup> usedAnswer;

  /** Whether the last answer came from DNS, and not from the address itself or an HTTP proxy. */
  private volatile boolean canBeOutdated;

  HostResolver(Dns dns, List<HostResolver> all, ClusterGuard cluster) {
    this.dns = dns;
    this.all = all;
    this.cluster = cluster;
  }

  /** Returns whether new connections are waiting for DNS, because they have no answer to use. */
  synchronized boolean awaitsAnswer() {
    return fallback() == null && lookup != null && !lookup.isDone();
  }

  /**
   * Returns the earlier answer that a channel may use, or null. A client without a response knows
   * no cluster ID that could protect it. A slow answer must still serve one attempt, or that client
   * would never connect.
   */
  private List<EquivalentAddressGroup> fallback() {
    return cluster.hasResponse() || lastAnswer != usedAnswer ? lastAnswer : null;
  }

  /**
   * Returns the cluster IDs that a new connection must name, or an empty string. Even a new lookup
   * can come from the JVM's cache, and gRPC reconnects without one.
   */
  String expectedClusterIds() {
    return canBeOutdated ? cluster.expectedIds() : "";
  }

  /** Records that a proxy has other cluster IDs, and starts a lookup that may confirm them. */
  synchronized void onRefused(SocketAddress proxy, String clusterIds) {
    if (canBeOutdated && proxy instanceof InetSocketAddress socket) {
      cluster.onRefused(socket.getAddress(), clusterIds);
      startLookup();
    }
  }

  /** Starts a lookup, so that a failover during a later DNS outage finds an answer. */
  private synchronized void prefetch() {
    if (target != null && lastAnswer == null) {
      startLookup();
    }
  }

  private synchronized CompletableFuture<List<EquivalentAddressGroup>> resolve() {
    CompletableFuture<List<EquivalentAddressGroup>> answer = startLookup();
    List<EquivalentAddressGroup> previous = fallback();
    if (previous == null) {
      return answer;
    }
    return answer
        .exceptionally(error -> previous)
        .completeOnTimeout(previous, REFRESH_TIMEOUT, NANOSECONDS);
  }

  private CompletableFuture<List<EquivalentAddressGroup>> startLookup() {
    if (lookup == null || lookup.isDone()) {
      CompletableFuture<List<EquivalentAddressGroup>> answer = new CompletableFuture<>();
      // A lookup cannot be interrupted, so closing the client does not wait for this thread.
      ClientThreads.daemon("dns", () -> lookUp(answer)).start();
      lookup = answer;
    }
    return lookup;
  }

  private void lookUp(CompletableFuture<List<EquivalentAddressGroup>> answer) {
    try {
      lastAnswer = findAddresses().map(EquivalentAddressGroup::new).toList();
      answer.complete(lastAnswer);
    } catch (IOException | RuntimeException e) {
      answer.completeExceptionally(e);
    }
  }

  private Stream<SocketAddress> findAddresses() throws IOException {
    SocketAddress throughHttpProxy = httpProxies.proxyFor(target);
    canBeOutdated = throughHttpProxy == null && !Address.isFixed(target.getHostString());
    if (throughHttpProxy != null) {
      return Stream.of(throughHttpProxy);
    }

    List<InetAddress> ips = List.of(dns.lookUp(target.getHostString()));
    cluster.onAnswer(ips);
    return ips.stream().map(ip -> new InetSocketAddress(ip, target.getPort()));
  }

  @Override
  public String getDefaultScheme() {
    return "dns";
  }

  @Override
  public synchronized NameResolver newNameResolver(URI uri, NameResolver.Args arguments) {
    String authority = uri.getPath().substring(1);
    if (target == null) {
      int colon = authority.lastIndexOf(':');
      int port = Integer.parseInt(authority.substring(colon + 1));
      target = InetSocketAddress.createUnresolved(authority.substring(0, colon), port);
      httpProxies = arguments.getProxyDetector();
    }
    return new ChannelResolver(authority);
  }

  /** The resolver of one channel, which gRPC starts for the channel's first call. */
  private final class ChannelResolver extends NameResolver {
    private final String authority;
    private Listener2 listener;
    private volatile boolean isShutDown;

    ChannelResolver(String authority) {
      this.authority = authority;
    }

    @Override
    public String getServiceAuthority() {
      return authority;
    }

    @Override
    public void start(Listener2 listener) {
      this.listener = listener;
      refresh();
      all.forEach(HostResolver::prefetch);
    }

    @Override
    public void refresh() {
      resolve().whenComplete(this::report);
    }

    private void report(List<EquivalentAddressGroup> addresses, Throwable error) {
      if (isShutDown) {
        return;
      }
      if (error == null) {
        usedAnswer = addresses;
        listener.onResult(
            ResolutionResult.newBuilder()
                .setAddressesOrError(StatusOr.fromValue(addresses))
                .build());
      } else {
        listener.onError(
            Status.UNAVAILABLE.withDescription("the DNS lookup failed: " + error.getMessage()));
      }
    }

    @Override
    public void shutdown() {
      isShutDown = true;
    }
  }
}
