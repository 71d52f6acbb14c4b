/* Preloaded into a Redis server or cron, so that only a test can step its wall clock.
 *
 * The clock starts at the host's time, and then follows the monotonic clock. The wall clock of a
 * virtual machine steps after each pause, and a proxy would rightly take the node's vote for that.
 *
 * If CLOCK_OFFSET_FILE names a file, its first eight bytes are an offset in microseconds. The
 * monotonic clock is unchanged, as it is when a host's clock is set. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define NS_PER_SECOND 1000000000LL
/* A thread that takes longer to read both clocks was preempted. */
#define MAX_READ_GAP_NS 100000

/* The C library's function, which is faster than the system call. */
static int (*read_clock)(clockid_t, struct timespec *);
/* The wall clock minus the monotonic clock when the process started. */
static long long epoch_ns;
static volatile long long *offset_us;

static long long read_ns(clockid_t clock) {
  struct timespec now;
  read_clock(clock, &now);
  return now.tv_sec * NS_PER_SECOND + now.tv_nsec;
}

__attribute__((constructor)) static void initialize(void) {
  read_clock = dlsym(RTLD_NEXT, "clock_gettime");
  long long started_ns;
  do {
    started_ns = read_ns(CLOCK_MONOTONIC_RAW);
    epoch_ns = read_ns(CLOCK_REALTIME) - started_ns;
  } while (read_ns(CLOCK_MONOTONIC_RAW) - started_ns > MAX_READ_GAP_NS);

  const char *path = getenv("CLOCK_OFFSET_FILE");
  if (!path) return;
  void *page = mmap(0, 4096, PROT_READ, MAP_SHARED, open(path, O_RDONLY), 0);
  if (page == MAP_FAILED) abort();
  offset_us = page;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
  /* The allocator reads the clock before the constructor has run. */
  if (!read_clock) return syscall(SYS_clock_gettime, clock, now);
  if (clock != CLOCK_REALTIME && clock != CLOCK_REALTIME_COARSE) return read_clock(clock, now);

  long long ns = epoch_ns + read_ns(CLOCK_MONOTONIC_RAW);
  if (offset_us) ns += *offset_us * 1000;
  now->tv_sec = ns / NS_PER_SECOND;
  now->tv_nsec = ns % NS_PER_SECOND;
  return 0;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
  struct timespec precise;
  (void)zone;
  clock_gettime(CLOCK_REALTIME, &precise);
  now->tv_sec = precise.tv_sec;
  now->tv_usec = precise.tv_nsec / 1000;
  return 0;
}

time_t time(time_t *where) {
  struct timespec now;
  clock_gettime(CLOCK_REALTIME, &now);
  if (where) *where = now.tv_sec;
  return now.tv_sec;
}
