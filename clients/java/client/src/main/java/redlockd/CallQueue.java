package redlockd;

import java.util.ArrayDeque;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;

/**
 * A limit on the calls of one kind that are in flight at one proxy. Further calls wait here, before
 * their timeouts start. Methods run on the event loop.
 */
final class CallQueue {
  static final int MAX_IN_FLIGHT = 512;

  private record Call(CompletableFuture<?> reply, Runnable send) {}

  private final Queue<Call> waiting = new ArrayDeque<>();
  private int inFlight;
  private long successes;

  /** Runs {@code send} in its turn, unless {@code reply}, which it completes, is done by then. */
  void add(CompletableFuture<?> reply, Runnable send) {
    waiting.add(new Call(reply, send));
    sendWaiting();
  }

  private void sendWaiting() {
    while (inFlight < MAX_IN_FLIGHT && !waiting.isEmpty()) {
      Call call = waiting.remove();
      if (!call.reply().isDone()) {
        inFlight++;
        long successesBefore = successes;
        call.reply().whenComplete((result, error) -> finish(error, successesBefore));
        call.send().run();
      }
    }
  }

  private void finish(Throwable error, long successesBefore) {
    inFlight--;
    if (error == null) {
      successes++;
    } else if (error instanceof UnavailableException failure
        && !failure.isFromProxy
        && successes == successesBefore) {
      // The proxy has stopped responding, so the whole backlog fails over now.
      List<Call> unsent = List.copyOf(waiting);
      waiting.clear();
      for (Call call : unsent) {
        call.reply()
            .completeExceptionally(new UnavailableException(failure.getMessage(), false, true, 0));
      }
    }
    sendWaiting();
  }
}
