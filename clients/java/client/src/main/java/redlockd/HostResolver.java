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

  private final Dns dns;

  /** The resolvers of all the client's proxies. */
  private final List<HostResolver> all;

  /** The proxy's unresolved address. It is null until a channel exists, and for a Unix socket. */
  private InetSocketAddress target;

  private ProxyDetector httpProxies;

  /** The latest lookup, or null. The JVM runs only one at a time for each host. */
  private CompletableFuture<List<EquivalentAddressGroup>> lookup;

  private volatile List<EquivalentAddressGroup> lastAnswer;

  HostResolver(Dns dns, List<HostResolver> all) {
    this.dns = dns;
    this.all = all;
  }

  /** Returns whether connections are waiting for DNS, because there has been no answer yet. */
  synchronized boolean awaitsFirstAnswer() {
    return lastAnswer == null && lookup != null && !lookup.isDone();
  }

  /** Starts a lookup, so that a failover during a later DNS outage finds an answer. */
  private synchronized void prefetch() {
    if (target != null && lastAnswer == null) {
      startLookup();
    }
  }

  private synchronized CompletableFuture<List<EquivalentAddressGroup>> resolve() {
    CompletableFuture<List<EquivalentAddressGroup>> answer = startLookup();
    List<EquivalentAddressGroup> previous = lastAnswer;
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
    if (throughHttpProxy != null) {
      return Stream.of(throughHttpProxy);
    }
    return Stream.of(dns.lookUp(target.getHostString()))
        .map(ip -> new InetSocketAddress(ip, target.getPort()));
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
