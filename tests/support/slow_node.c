/* Preloaded into a Redis server, to delay its requests while its directory has a file named `slow`.
 *
 * The server keeps running, and only learns late that a connection has data. The first request of
 * each connection is not delayed, so a test that inspects the server overtakes the proxies. */
#define _GNU_SOURCE
#include <sys/epoll.h>
#include <sys/ioctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define DELAY_MS 25
#define POLL_INTERVAL_US 2000
#define MAX_DESCRIPTORS 4096
/* Redis reads at least this much at once. The rest of a larger request is not delayed again. */
#define READ_BYTES 16384

static struct connection {
  enum { DUE, IDLE, DELAYED } state;
  long long due_ms;
} connections[MAX_DESCRIPTORS];

static long long now_ms(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1000LL + now.tv_nsec / 1000000;
}

/* Returns whether the data that waits on `descriptor` must stay hidden from the server. */
static int is_delayed(int descriptor) {
  if (descriptor < 0 || descriptor >= MAX_DESCRIPTORS) return 0;
  struct connection *connection = &connections[descriptor];
  int bytes;
  if (ioctl(descriptor, FIONREAD, &bytes) != 0 || bytes == 0) return 0;

  if (connection->state == IDLE) *connection = (struct connection){DELAYED, now_ms() + DELAY_MS};
  if (connection->state == DELAYED && now_ms() < connection->due_ms) return 1;

  connection->state = bytes > READ_BYTES ? DUE : IDLE;
  return 0;
}

int epoll_ctl(int poller, int operation, int descriptor, struct epoll_event *event) {
  if (operation == EPOLL_CTL_ADD && descriptor >= 0 && descriptor < MAX_DESCRIPTORS) {
    connections[descriptor].state = DUE;
  }
  return syscall(SYS_epoll_ctl, poller, operation, descriptor, event);
}

int epoll_wait(int poller, struct epoll_event *events, int capacity, int timeout_ms) {
  int count = epoll_pwait(poller, events, capacity, timeout_ms, 0);
  if (count <= 0 || access("slow", F_OK) != 0) return count;

  int kept = 0;
  for (int index = 0; index < count; index++) {
    struct epoll_event event = events[index];
    if (event.events & EPOLLIN && is_delayed(event.data.fd)) event.events &= ~EPOLLIN;
    if (event.events) events[kept++] = event;
  }

  /* The kernel reports a hidden event again at once. */
  if (kept == 0) usleep(POLL_INTERVAL_US);
  return kept;
}
