/* An LD_PRELOAD library that resolves the names in the domain ".test" from a file, which it reads at each lookup. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

typedef int lookup(const char *, const char *, const struct addrinfo *, struct addrinfo **);

/* Each line is a name and its answer; the name "*" matches all. The words must match dns.rs. */
static int find(const char *name, char answer[64]) {
    FILE *file = fopen(RECORDS, "re");
    char listed[64];
    int found = 0;
    while (file && !found && fscanf(file, "%63s %63s", listed, answer) == 2)
        found = !strcmp(listed, name) || !strcmp(listed, "*");
    if (file) fclose(file);
    return found;
}

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **result) {
    lookup *real = (lookup *)dlsym(RTLD_NEXT, "getaddrinfo");
    const char *domain = name ? strrchr(name, '.') : NULL;
    if (!domain || strcmp(domain, ".test")) return real(name, service, hints, result);
    char answer[64];
    while (find(name, answer)) {
        if (!strcmp(answer, "fails")) return EAI_AGAIN;
        if (strcmp(answer, "hangs")) return real(answer, service, hints, result);
        usleep(100000);
    }
    return EAI_NONAME;
}
