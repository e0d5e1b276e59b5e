/* An LD_PRELOAD library that gives every thread of a process a core of its own, in slow motion (machines.py).
 *
 * The process's clocks run `slowdown` times slower than real time, and its timeouts last that much longer. Before a
 * thread does anything that other threads can observe, it sleeps until `slowdown` times its CPU time has passed. A busy
 * thread thus needs 1/slowdown of a real core, and by the emulated clock it has a whole one. A sync takes a fixed time.
 *
 * SLOW_MOTION_PAGE names a file with the shared clock and the counters. SLOW_MOTION_SLOT selects the counters of a node.
 * Without it, only the clocks are slowed, as for a load generator. All times are in nanoseconds.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define REAL(name) ({ static typeof(&name) real; if (!real) real = dlsym(RTLD_NEXT, #name); real; })
#define COUNT(field, amount) __atomic_fetch_add(&counters->field, amount, __ATOMIC_RELAXED)

static const int64_t MILLISECOND = 1000000, SECOND = 1000000000;
/* Later deadlines would overflow. */
static const int64_t SECONDS_MAX = 4000000000;
/* In emulated time: the least debt that is worth a sleep, and the most lateness that a thread may make up for. */
static const int64_t DEBT_MIN = 30000, CREDIT_MAX = 1000000;
/* In real time. It is below the notice that machines.py gives of a new pace. */
static const int64_t WAIT_STEP_MAX = 100000000;

/* From the real time `real` on, the emulated clock advances from `emulated` at 1/slowdown. */
struct pace { int64_t real, emulated, slowdown; };
/* `lost` is the time in which a thread was runnable, but had no real core. Each node has a cache line of its own. */
struct counters { int64_t cpu, lost, sends, unused[5]; };
/* The layout must match machines.py. */
static const size_t PAGE_BYTES = 8192;
static volatile struct { int64_t wall_offset, sync_time; struct pace before, after; struct counters counters[]; } *page;
static volatile struct counters *counters;

/* The thread's CPU time when it last paid, and the real time until which its emulated core is busy. */
static __thread __attribute__((tls_model("initial-exec"))) int64_t paid, due;

static int64_t min(int64_t left, int64_t right) { return left < right ? left : right; }
static int64_t nanos(const struct timespec *time) { return min(time->tv_sec, SECONDS_MAX) * SECOND + time->tv_nsec; }
static struct timespec to_timespec(int64_t time) { return (struct timespec){time / SECOND, time % SECOND}; }

static int64_t read_clock(clockid_t clock) {
    struct timespec time;
    REAL(clock_gettime)(clock, &time);
    return nanos(&time);
}

static struct pace pace_at(int64_t real) { return real >= page->after.real ? page->after : page->before; }

static int64_t emulated_at(int64_t real) {
    struct pace pace = pace_at(real);
    return pace.emulated + (real - pace.real) / pace.slowdown;
}

static int64_t emulated_now(void) { return emulated_at(read_clock(CLOCK_MONOTONIC)); }

/* Returns the real time until the emulated clock shows `deadline`, but at most one step, as the pace may change. */
static int64_t real_wait(int64_t deadline) {
    int64_t real = read_clock(CLOCK_MONOTONIC), left = deadline - emulated_at(real);
    return left <= 0 ? 0 : min(min(left, SECOND) * pace_at(real).slowdown, WAIT_STEP_MAX);
}

__attribute__((constructor)) static void attach(void) {
    prctl(PR_SET_PDEATHSIG, SIGKILL); /* No process outlives the benchmark. */
    if (page) return;
    const char *path = getenv("SLOW_MOTION_PAGE"), *slot = getenv("SLOW_MOTION_SLOT");
    void *mapped = mmap(0, PAGE_BYTES, PROT_READ | PROT_WRITE, MAP_SHARED, REAL(open64)(path, O_RDWR | O_CLOEXEC), 0);
    if (mapped == MAP_FAILED) abort();
    page = mapped;
    counters = slot ? &page->counters[atoi(slot)] : 0;
}

/* Sleeps off the thread's CPU time, and the emulated time that a device takes. */
static void pay(int64_t device_time) {
    if (!counters) return;
    int64_t cpu = read_clock(CLOCK_THREAD_CPUTIME_ID), now = read_clock(CLOCK_MONOTONIC);
    int64_t slowdown = pace_at(now).slowdown, used = cpu - paid, lost = now - due - (CREDIT_MAX + used) * slowdown;
    COUNT(cpu, used);
    if (lost > 0 && due && slowdown > 1) COUNT(lost, lost / slowdown);
    due = slowdown == 1 || !due ? now : due + (used + device_time) * slowdown + (lost > 0 ? lost : 0);
    paid = cpu;
    if (due - now < DEBT_MIN * slowdown) return;
    struct timespec until = to_timespec(due);
    while (REAL(clock_nanosleep)(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, 0) == EINTR) {}
    paid = read_clock(CLOCK_THREAD_CPUTIME_ID);
}

static int64_t begin_wait(void) {
    pay(0);
    return read_clock(CLOCK_MONOTONIC);
}

/* An idle core earns no credit. */
static void end_wait(int64_t began) {
    int64_t now = read_clock(CLOCK_MONOTONIC);
    if (due < now) due = min(due + now - began, now);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int is_wall = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE;
    int is_emulated = page && (is_wall || clock == CLOCK_MONOTONIC || clock == CLOCK_BOOTTIME);
    if (!is_emulated) return REAL(clock_gettime)(clock, time);
    *time = to_timespec(emulated_now() + (is_wall ? page->wall_offset : 0));
    return 0;
}

int gettimeofday(struct timeval *time, void *) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    *time = (struct timeval){now.tv_sec, now.tv_nsec / 1000};
    return 0;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *) {
    int64_t began = begin_wait(), deadline = nanos(time), wait;
    if (!(flags & TIMER_ABSTIME)) deadline += emulated_now();
    else if (clock == CLOCK_REALTIME) deadline -= page->wall_offset;
    while ((wait = real_wait(deadline))) {
        struct timespec step = to_timespec(wait);
        REAL(clock_nanosleep)(CLOCK_MONOTONIC, 0, &step, 0);
    }
    end_wait(began);
    return 0;
}

int nanosleep(const struct timespec *time, struct timespec *left) {
    return clock_nanosleep(CLOCK_MONOTONIC, 0, time, left);
}

int epoll_wait(int epoll, struct epoll_event *events, int events_max, int millis) {
    int64_t began = begin_wait(), deadline = emulated_now() + millis * MILLISECOND;
    int found;
    do {
        int step = millis <= 0 ? millis : (real_wait(deadline) + MILLISECOND - 1) / MILLISECOND;
        found = REAL(epoll_wait)(epoll, events, events_max, step);
    } while (!found && millis > 0 && real_wait(deadline));
    end_wait(began);
    return found;
}

/* Rust's locks and parked threads call the futex through this function. */
long syscall(long number, ...) {
    va_list list;
    long arg[6], result;
    va_start(list, number);
    for (int i = 0; i < 6; i++) arg[i] = va_arg(list, long);
    va_end(list);
    int command = arg[1] & FUTEX_CMD_MASK, is_futex = page && number == SYS_futex;
    if (!is_futex || (command != FUTEX_WAIT && command != FUTEX_WAIT_BITSET)) {
        if (is_futex) pay(0);
        return REAL(syscall)(number, arg[0], arg[1], arg[2], arg[3], arg[4], arg[5]);
    }
    const struct timespec *timeout = (const struct timespec *)arg[3];
    int64_t began = begin_wait();
    int64_t deadline = timeout ? nanos(timeout) + (command == FUTEX_WAIT ? emulated_now() : 0) : 0;
    long wait = FUTEX_WAIT | (arg[1] & FUTEX_PRIVATE_FLAG);
    do {
        struct timespec step = to_timespec(real_wait(deadline));
        result = REAL(syscall)(number, arg[0], wait, arg[2], timeout ? &step : 0, 0, 0);
    } while (result < 0 && errno == ETIMEDOUT && real_wait(deadline));
    end_wait(began);
    return result;
}

/* For the threads of RocksDB and jemalloc. A condition variable may wake early, so one step suffices. */
static int wait_for_condition(pthread_cond_t *condition, pthread_mutex_t *mutex, int64_t deadline) {
    int64_t began = read_clock(CLOCK_MONOTONIC);
    struct timespec until = to_timespec(began + real_wait(deadline));
    int result = REAL(pthread_cond_clockwait)(condition, mutex, CLOCK_MONOTONIC, &until);
    end_wait(began);
    return result == ETIMEDOUT && real_wait(deadline) ? 0 : result;
}

int pthread_cond_wait(pthread_cond_t *condition, pthread_mutex_t *mutex) {
    if (!page) attach(); /* jemalloc's thread starts before the constructor runs. */
    return wait_for_condition(condition, mutex, INT64_MAX);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *time) {
    if (!page) attach();
    /* A condition variable's clock cannot be queried. Only a monotonic time can precede the machine's boot date. */
    int64_t deadline = nanos(time), offset = deadline < page->wall_offset ? 0 : page->wall_offset;
    return wait_for_condition(condition, mutex, deadline - offset);
}

static void count_send(void) {
    pay(0);
    if (counters) COUNT(sends, 1);
}

ssize_t writev(int file, const struct iovec *parts, int count) {
    count_send();
    return REAL(writev)(file, parts, count);
}

ssize_t send(int file, const void *bytes, size_t count, int flags) {
    count_send();
    return REAL(send)(file, bytes, count, flags);
}

ssize_t recv(int file, void *bytes, size_t count, int flags) {
    pay(0);
    return REAL(recv)(file, bytes, count, flags);
}

ssize_t write(int file, const void *bytes, size_t count) {
    pay(0);
    return REAL(write)(file, bytes, count);
}

/* Every node has an emulated disk of its own, so neither a sync nor a direct write waits for the real one. */
int fdatasync(int) {
    pay(page->sync_time);
    return 0;
}

int fsync(int file) { return fdatasync(file); }

int open64(const char *path, int flags, ...) {
    va_list list;
    va_start(list, flags);
    int mode = va_arg(list, int);
    va_end(list);
    return REAL(open64)(path, flags & ~O_DIRECT, mode);
}
