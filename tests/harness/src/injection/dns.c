// Resolves the host name in FAKE_DNS_NAME to the address stored in the file at FAKE_DNS_FILE. All
// other names are passed to the system's resolver.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

int getaddrinfo(const char *node, const char *service, const struct addrinfo *hints,
                struct addrinfo **found) {
    __typeof__(getaddrinfo) *next = dlsym(RTLD_NEXT, "getaddrinfo");
    if (!node || strcmp(node, getenv("FAKE_DNS_NAME")) != 0) {
        return next(node, service, hints, found);
    }
    FILE *file = fopen(getenv("FAKE_DNS_FILE"), "re");
    if (!file) {
        return EAI_AGAIN;
    }
    char address[64];
    int count = fscanf(file, "%63s", address);
    fclose(file);
    return count == 1 ? next(address, service, hints, found) : EAI_AGAIN;
}
