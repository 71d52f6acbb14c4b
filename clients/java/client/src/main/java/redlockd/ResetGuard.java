package redlockd;

import static redlockd.Durations.MILLISECOND;

import io.grpc.netty.shaded.io.netty.channel.ChannelException;
import io.grpc.netty.shaded.io.netty.channel.ChannelHandlerContext;
import io.grpc.netty.shaded.io.netty.channel.socket.SocketChannel;
import io.grpc.netty.shaded.io.netty.channel.socket.nio.NioSocketChannel;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;

/**
 * The TCP sockets of one channel, which it resets so that the kernel cannot deliver a request after
 * an outage, when the client has long given it up.
 *
 * <p>Other calls share the socket, so a health check decides. Its response proves that all earlier
 * requests have arrived. Until then, any close is a reset, including that at exit. At other times a
 * close is orderly, so that a last release outlasts a short outage.
 */
final class ResetGuard {
  /** The delay of a health check, during which further requests that are given up share it. */
  private static final long CHECK_DELAY = 10 * MILLISECOND;

  private static final int LINGER_RESET = 0;
  private static final int LINGER_OFF = -1;

  /** The outcome of a health check. */
  enum Health {
    RESPONDED,
    TIMED_OUT,
    /** Any other failure, such as that of a channel that is shutting down. */
    UNKNOWN
  }

  private final EventLoop loop;
  private final Set<SocketChannel> sockets = ConcurrentHashMap.newKeySet();

  /** The end of the health check that has not yet been sent, or null. */
  private CompletableFuture<Void> nextCheck;

  private long givenUp;
  private volatile long respondedAt;

  ResetGuard(EventLoop loop) {
    this.loop = loop;
  }

  SocketChannel newSocket() {
    SocketChannel socket = new NioSocketChannel();
    sockets.removeIf(old -> !old.isOpen());
    sockets.add(socket);
    return socket;
  }

  /** Records that the proxy has responded to any call. */
  void onResponse() {
    respondedAt = LeaseClock.now();
  }

  /** Records an unanswered request. The result completes after the next health check. */
  synchronized CompletableFuture<Void> onGivenUp(Supplier<CompletableFuture<Health>> healthCheck) {
    givenUp++;
    if (nextCheck == null) {
      nextCheck = new CompletableFuture<>();
      setLinger(LINGER_RESET);
      loop.schedule(CHECK_DELAY, () -> check(healthCheck));
    }
    return nextCheck;
  }

  private void check(Supplier<CompletableFuture<Health>> healthCheck) {
    CompletableFuture<Void> done;
    long covered;
    synchronized (this) {
      done = nextCheck;
      nextCheck = null;
      covered = givenUp;
    }

    long sentAt = LeaseClock.now();
    healthCheck
        .get()
        .thenCompose(
            health -> {
              if (health == Health.TIMED_OUT) {
                // On a connection that still responds, the check may only have been queued.
                return respondedAt > sentAt ? onGivenUp(healthCheck) : reset();
              }
              if (health == Health.RESPONDED) {
                onDelivered(covered);
              }
              return CompletableFuture.<Void>completedFuture(null);
            })
        .whenComplete((_, _) -> done.complete(null));
  }

  private synchronized void onDelivered(long covered) {
    if (covered == givenUp) {
      setLinger(LINGER_OFF);
    }
  }

  /** Resets the open sockets. The result completes when they are closed. */
  CompletableFuture<Void> reset() {
    return CompletableFuture.allOf(
        sockets.stream()
            .filter(SocketChannel::isActive)
            .map(ResetGuard::reset)
            .toArray(CompletableFuture<?>[]::new));
  }

  private static CompletableFuture<Void> reset(SocketChannel socket) {
    setLinger(socket, LINGER_RESET);
    // Bypass HTTP/2 and TLS, whose orderly shutdown would wait for the proxy.
    ChannelHandlerContext lowest = socket.pipeline().firstContext();
    if (lowest != null) {
      lowest.close();
    }

    CompletableFuture<Void> closed = new CompletableFuture<>();
    socket.closeFuture().addListener(_ -> closed.complete(null));
    return closed;
  }

  private void setLinger(int seconds) {
    sockets.forEach(socket -> setLinger(socket, seconds));
  }

  private static void setLinger(SocketChannel socket, int seconds) {
    try {
      socket.config().setSoLinger(seconds);
    } catch (ChannelException expected) {
      // The socket is already closed.
    }
  }
}
