/* Preloaded into a process to change its DNS answers while it runs. Every name resolves to the target
 * of the symbolic link that RESOLVER_LINK names. A second link, with the suffix ".delay", can give
 * the duration of a lookup in milliseconds. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static int read_link(const char *suffix, char value[NI_MAXHOST]) {
  char link[PATH_MAX];
  snprintf(link, sizeof link, "%s%s", getenv("RESOLVER_LINK"), suffix);
  return readlink(link, value, NI_MAXHOST - 1) >= 0;
}

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints,
                struct addrinfo **result) {
  char address[NI_MAXHOST] = {0}, delay[NI_MAXHOST] = {0};
  if (!read_link("", address)) return EAI_AGAIN;
  if (read_link(".delay", delay)) usleep(1000 * atoi(delay));
  __typeof__(getaddrinfo) *next = dlsym(RTLD_NEXT, "getaddrinfo");
  return next(address, service, hints, result);
}
