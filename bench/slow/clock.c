/* Slow motion for a process that loads this library through LD_PRELOAD. hosts.py compiles it, and defines:

   FACTOR           Clocks and timeouts run this many times slower.
   WALL_ORIGIN_NS   The time since 1970 at which the slow wall clock and the real one agree.
   SYNC_NS          By the slow clock, a sync lasts at least this long,
   SYNC_NS_PER_MIB  and this much longer for each MiB that it stores.

   Each microsecond of a thread's CPU time lasts one microsecond of the slow clock, as on a core of its own. A thread
   computes at full speed and so runs up a debt, which it sleeps off before it waits or another thread can see its work.
   Its own clock includes the debt. If it has to wait for a real core in the middle of its work, it sleeps that much less.

   Times are real nanoseconds, unless a comment says otherwise. */

#define _GNU_SOURCE
#undef _FORTIFY_SOURCE /* it would define some of these functions inline */
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stdint.h>
#include <sys/epoll.h>
#include <sys/select.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define SECOND_NS 1000000000LL
#define DEBT_MIN_NS (FACTOR * 50000LL) /* a smaller debt is not worth a sleep, which leaves the caches cold */
#define WAIT_MAX_MS (INT32_MAX / FACTOR)
#define FILES 1024

/* Declare `real`, the function that this library hides. */
#define REAL(name)                 \
    static __typeof__(name) *real; \
    if (!real) real = hidden(#name)

static void *hidden(const char *name) {
#ifdef __GLIBC__
    /* Without a version, glibc before 2.36 finds an obsolete kind of condition variable. */
    void *found = dlvsym(RTLD_NEXT, name, "GLIBC_2.3.2");
    if (found) return found;
#endif
    return dlsym(RTLD_NEXT, name);
}

/* ------------------------------------------------------------------------------------------------------- real time */

static int64_t in_ns(const struct timespec *time) { return time->tv_sec * SECOND_NS + time->tv_nsec; }

static struct timespec from_ns(int64_t ns) { return (struct timespec){ns / SECOND_NS, ns % SECOND_NS}; }

static int64_t later(int64_t one, int64_t other) { return one > other ? one : other; }

static int read_real(clockid_t clock, struct timespec *time) {
    REAL(clock_gettime);
    return real(clock, time);
}

static int64_t read_ns(clockid_t clock) {
    struct timespec time;
    read_real(clock, &time);
    return in_ns(&time);
}

static int64_t now_ns(void) { return read_ns(CLOCK_MONOTONIC); }

static int64_t cpu_ns(void) { return read_ns(CLOCK_THREAD_CPUTIME_ID); }

static void sleep_until(int64_t ns) {
    REAL(clock_nanosleep);
    struct timespec until = from_ns(ns);
    while (real(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL) == EINTR) continue;
}

/* ------------------------------------------------------------------------------------------- the debt of a thread */

/* Until its first epoll, a process only imports its modules. It does that at full speed. */
static atomic_bool has_polled;

/* The time and the thread's CPU time at the end of its last wait. */
static __thread int64_t woke_ns, woke_cpu_ns;

/* Return the time at which a core of the slow clock would have reached this CPU time of the thread. */
static int64_t done_ns(int64_t used_ns) {
    if (!woke_ns || !has_polled) {
        woke_ns = now_ns();
        woke_cpu_ns = used_ns;
    }
    return woke_ns + FACTOR * (used_ns - woke_cpu_ns);
}

/* Sleep off the debt, and return the thread's CPU time. */
static int64_t settle(void) {
    int64_t used_ns = cpu_ns();
    int64_t until_ns = done_ns(used_ns);
    if (until_ns - now_ns() < DEBT_MIN_NS) return used_ns;
    sleep_until(until_ns);
    woke_ns = until_ns;
    woke_cpu_ns = cpu_ns(); /* the cost of this sleep is not the replica's */
    return woke_cpu_ns;
}

/* End a wait that began at this CPU time. The thread cannot use the time of the wait for later work. */
static void wake(int64_t used_ns) {
    woke_ns = later(done_ns(used_ns), now_ns());
    woke_cpu_ns = used_ns;
}

/* Make a call that may block, and return its result. */
#define RETURN_AFTER_WAIT(call) \
    int64_t used_ns = settle(); \
    int result = call;          \
    wake(used_ns);              \
    return result

/* ---------------------------------------------------------------------------------------------------------- clocks */

/* A timeout does not always name its clock. But only the wall clock shows decades. */
static int64_t origin_ns(int64_t ns) { return ns > WALL_ORIGIN_NS / 2 ? WALL_ORIGIN_NS : 0; }

/* Return the real time for a moment or a duration of the slow clock. */
static struct timespec stretched(const struct timespec *slow) {
    if (slow->tv_sec > 2 * WALL_ORIGIN_NS / SECOND_NS) return *slow; /* never, by either clock */
    int64_t origin = origin_ns(in_ns(slow)), real_ns;
    if (__builtin_mul_overflow(in_ns(slow) - origin, FACTOR, &real_ns)) return from_ns(INT64_MAX);
    return from_ns(__builtin_add_overflow(real_ns, origin, &real_ns) ? INT64_MAX : real_ns);
}

static int stretched_ms(int slow_ms) {
    if (slow_ms < 0) return slow_ms;
    return FACTOR * (slow_ms < WAIT_MAX_MS ? slow_ms : WAIT_MAX_MS);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (read_real(clock, time)) return -1;
    int64_t ns = in_ns(time);
    switch (clock) {
    case CLOCK_MONOTONIC:
        ns = later(ns, done_ns(cpu_ns()));
        break;
    case CLOCK_REALTIME:
    case CLOCK_BOOTTIME:
        ns += later(0, done_ns(cpu_ns()) - now_ns());
        break;
    case CLOCK_MONOTONIC_COARSE: /* the store reads it for each command, so it must not cost a system call */
    case CLOCK_REALTIME_COARSE:
        break;
    default: /* CPU time */
        return 0;
    }
    *time = from_ns(origin_ns(ns) + (ns - origin_ns(ns)) / FACTOR);
    return 0;
}

/* ----------------------------------------------------------------------------------------------------------- waits */

int epoll_wait(int fd, struct epoll_event *events, int count, int timeout_ms) {
    REAL(epoll_wait);
    has_polled = 1;
    if (!timeout_ms) { /* not a wait, so a busy loop goes on making up for the time that it had no real core */
        settle();
        return real(fd, events, count, 0);
    }
    RETURN_AFTER_WAIT(real(fd, events, count, stretched_ms(timeout_ms)));
}

int poll(struct pollfd *fds, nfds_t count, int timeout_ms) {
    REAL(poll);
    RETURN_AFTER_WAIT(real(fds, count, stretched_ms(timeout_ms)));
}

int ppoll(struct pollfd *fds, nfds_t count, const struct timespec *timeout, const sigset_t *signals) {
    REAL(ppoll);
    struct timespec longer = timeout ? stretched(timeout) : from_ns(0);
    RETURN_AFTER_WAIT(real(fds, count, timeout ? &longer : NULL, signals));
}

int select(int count, fd_set *reading, fd_set *writing, fd_set *failing, struct timeval *timeout) {
    REAL(select);
    struct timespec longer = from_ns(0);
    if (timeout) longer = stretched(&(struct timespec){timeout->tv_sec, 1000 * timeout->tv_usec});
    struct timeval in_us = {longer.tv_sec, longer.tv_nsec / 1000};
    RETURN_AFTER_WAIT(real(count, reading, writing, failing, timeout ? &in_us : NULL));
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left) {
    REAL(clock_nanosleep);
    struct timespec longer = stretched(time);
    RETURN_AFTER_WAIT(real(clock, flags, &longer, left));
}

int pthread_mutex_lock(pthread_mutex_t *mutex) {
    REAL(pthread_mutex_lock);
    int error = pthread_mutex_trylock(mutex);
    if (error != EBUSY) return error;
    RETURN_AFTER_WAIT(real(mutex));
}

int pthread_cond_wait(pthread_cond_t *condition, pthread_mutex_t *mutex) {
    REAL(pthread_cond_wait);
    RETURN_AFTER_WAIT(real(condition, mutex));
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *until) {
    REAL(pthread_cond_timedwait);
    struct timespec longer = stretched(until);
    RETURN_AFTER_WAIT(real(condition, mutex, &longer));
}

int sem_wait(sem_t *semaphore) {
    REAL(sem_wait);
    RETURN_AFTER_WAIT(real(semaphore));
}

int sem_timedwait(sem_t *semaphore, const struct timespec *until) {
    REAL(sem_timedwait);
    struct timespec longer = stretched(until);
    RETURN_AFTER_WAIT(real(semaphore, &longer));
}

#if __GLIBC__ == 2 && __GLIBC_MINOR__ >= 30
int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *until) {
    REAL(sem_clockwait);
    struct timespec longer = stretched(until);
    RETURN_AFTER_WAIT(real(semaphore, clock, &longer));
}
#endif

/* ------------------------------------------------------------------------------------- work that others get to see */

/* Python signals a condition when it releases the interpreter's lock. So a thread holds that lock for its slow time. */
int pthread_cond_signal(pthread_cond_t *condition) {
    REAL(pthread_cond_signal);
    settle();
    return real(condition);
}

int sem_post(sem_t *semaphore) {
    REAL(sem_post);
    settle();
    return real(semaphore);
}

ssize_t send(int fd, const void *data, size_t size, int flags) {
    REAL(send);
    settle();
    return real(fd, data, size, flags);
}

/* -------------------------------------------------------------------------------------------------------- the disk */

/* A sync takes the time that it would on an idle disk. Its real time is no measure: that includes the syncs of the other
   replicas and waits for a real core, so a multiple of it would bring back the shared host. */

static atomic_llong unsynced_bytes[FILES];

static ssize_t written(int fd, ssize_t size) {
    if (size > 0) unsynced_bytes[fd % FILES] += size;
    return size;
}

/* Wait for the end of a sync that began at this time and this CPU time. A debt that was too small to sleep off stays:
   the thread's clock has shown it already, and would step back after a shorter sync. */
static void finish_sync(int fd, int64_t began_ns, int64_t used_ns) {
    int64_t size = atomic_exchange(&unsynced_bytes[(unsigned)fd % FILES], 0);
    sleep_until(began_ns + FACTOR * (SYNC_NS + (size >> 10) * SYNC_NS_PER_MIB / 1024));
    wake(used_ns);
    woke_cpu_ns = cpu_ns(); /* the time of a sync includes its CPU time */
}

static int slow_sync(int (*real)(int), int fd) {
    int64_t used_ns = settle();
    int64_t began_ns = now_ns();
    int result = real(fd);
    finish_sync(fd, began_ns, used_ns);
    return result;
}

int fsync(int fd) {
    REAL(fsync);
    return slow_sync(real, fd);
}

int fdatasync(int fd) {
    REAL(fdatasync);
    return slow_sync(real, fd);
}

/* LMDB commits by a write to a descriptor that syncs by itself. */
ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset) {
    REAL(pwrite64);
    int flags = fcntl(fd, F_GETFL);
    if (flags < 0 || !(flags & O_DSYNC)) return written(fd, real(fd, data, size, offset));
    int64_t used_ns = settle();
    int64_t began_ns = now_ns();
    ssize_t result = written(fd, real(fd, data, size, offset));
    finish_sync(fd, began_ns, used_ns);
    return result;
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t offset) { return pwrite64(fd, data, size, offset); }

ssize_t writev(int fd, const struct iovec *pieces, int count) {
    REAL(writev);
    return written(fd, real(fd, pieces, count));
}

/* Threads also wake each other by a write. */
ssize_t write(int fd, const void *data, size_t size) {
    REAL(write);
    settle();
    return written(fd, real(fd, data, size));
}
