/* Preloaded into a proxy to change its DNS answers while it runs. Every name resolves to the target
 * of the symbolic link that RESOLVER_LINK names. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdlib.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints,
                struct addrinfo **result) {
  char address[NI_MAXHOST] = {0};
  if (readlink(getenv("RESOLVER_LINK"), address, sizeof address - 1) < 0) return EAI_AGAIN;
  __typeof__(getaddrinfo) *next = dlsym(RTLD_NEXT, "getaddrinfo");
  return next(address, service, hints, result);
}
