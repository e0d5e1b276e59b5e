/*
 * Replaces libc's time, randomness and process id with deterministic versions.
 *
 * On the main thread of a process started with KV_SIM_SEED, the clocks advance only when the thread sleeps, instantly
 * and by the requested time, and random bytes come from the seed. Instant, SystemTime, thread_rng and the order of hash
 * maps thus become deterministic without changes to the code that uses them. Other threads (RocksDB's flushes and
 * compactions) use the real functions. gettimeofday, which only RocksDB calls, is never replaced.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/types.h>
#include <time.h>
#include <unistd.h>

/* The simulated start time, 2030-01-01 in Unix seconds, so that a run does not depend on the real date. */
#define EPOCH 1893456000LL
/* The monotonic clock's initial value in seconds, which leaves room to subtract durations from an Instant. */
#define UPTIME 1000000LL
#define SECOND 1000000000LL
/* Clients write their process id into leases, locks and consumer groups. Linux never assigns this one. */
#define PROCESS_ID 5000000

static __thread int simulated = -1;
static int64_t elapsed;
static uint64_t state;

static int is_simulated(void) {
    if (simulated < 0) {
        const char *seed = getenv("KV_SIM_SEED");
        simulated = seed != NULL && syscall(SYS_getpid) == syscall(SYS_gettid);
        if (simulated)
            state = strtoull(seed, NULL, 10);
    }
    return simulated;
}

static uint64_t draw(void) { /* splitmix64 */
    uint64_t z = (state += 0x9e3779b97f4a7c15ULL);
    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9ULL;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebULL;
    return z ^ (z >> 31);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    if (!is_simulated())
        return (int)syscall(SYS_clock_gettime, clock, now);
    int64_t at = elapsed;
    at += (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE ? EPOCH : UPTIME) * SECOND;
    now->tv_sec = at / SECOND;
    now->tv_nsec = at % SECOND;
    return 0;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *wanted, struct timespec *left) {
    if (!is_simulated() || flags != 0) {
        long failed = syscall(SYS_clock_nanosleep, clock, flags, wanted, left);
        return failed < 0 ? errno : 0;
    }
    elapsed += wanted->tv_sec * SECOND + wanted->tv_nsec;
    return 0;
}

int nanosleep(const struct timespec *wanted, struct timespec *left) {
    if (!is_simulated())
        return (int)syscall(SYS_nanosleep, wanted, left);
    elapsed += wanted->tv_sec * SECOND + wanted->tv_nsec;
    return 0;
}

ssize_t getrandom(void *bytes, size_t length, unsigned flags) {
    if (!is_simulated())
        return syscall(SYS_getrandom, bytes, length, flags);
    for (size_t at = 0; at < length; at += 8) {
        uint64_t drawn = draw();
        memcpy((char *)bytes + at, &drawn, length - at < 8 ? length - at : 8);
    }
    return (ssize_t)length;
}

pid_t getpid(void) {
    return is_simulated() ? PROCESS_ID : (pid_t)syscall(SYS_getpid);
}
