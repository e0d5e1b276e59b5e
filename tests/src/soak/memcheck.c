// Lets Valgrind follow a program that is linked with jemalloc, and plants leaks for the negative control.
//
// Valgrind replaces malloc, free and operator new by itself. Rust also calls three functions of jemalloc's own interface,
// which this library, loaded with LD_PRELOAD, redirects to the standard ones. "NONE" is Valgrind's name for the program.
#define _GNU_SOURCE
#include <malloc.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <valgrind/valgrind.h>

// The fields of jemalloc's flags.
enum { LOG_ALIGNMENT = 0x3f, ZEROED = 0x40 };

// With -DPLANT_LEAKS, one in this many blocks is not freed. kv-env frees only a few dozen in a short run.
enum { LEAK_ONE_IN = 5 };

static void release(void *block) {
#ifdef PLANT_LEAKS
    static atomic_uint released;
    if (++released % LEAK_ONE_IN == 0) return;
#endif
    free(block);
}

static void *allocate(size_t size, int flags) {
    void *block = memalign((size_t)1 << (flags & LOG_ALIGNMENT), size);
    if (block && (flags & ZEROED)) memset(block, 0, size);
    return block;
}

void *I_REPLACE_SONAME_FNNAME_ZU(NONE, mallocx)(size_t size, int flags) {
    return allocate(size, flags);
}

void *I_REPLACE_SONAME_FNNAME_ZU(NONE, rallocx)(void *old, size_t size, int flags) {
    void *block = allocate(size, flags);
    if (!block) return NULL;
    size_t old_size = malloc_usable_size(old);
    memcpy(block, old, old_size < size ? old_size : size);
    free(old);
    return block;
}

void I_REPLACE_SONAME_FNNAME_ZU(NONE, sdallocx)(void *block, size_t size, int flags) {
    release(block);
}

#ifdef PLANT_LEAKS
// operator delete(void *, size_t), with which RocksDB and kv-env free their objects.
void _ZdlPvm(void *block, size_t size) {
    release(block);
}
#endif
